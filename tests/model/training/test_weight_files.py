"""Damaged or crafted files of weights give one line."""

import math
import shutil
from pathlib import Path

import pytest
import torch
from torch import Tensor

from model.architectures.streaming import streamed_tensors
from model.formats.weights import encode_weights
from model.training.initial_model import initial_model
from model.training.memory_formulas import stored_shapes
from model.training.weight_files import stored_tensors
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from tests.node.pretrained import run_from
from tests.node.runs import Run
from tests.protocol.samples import flip_bit

NAME = "model.layers.0.mlp.up_proj.weight"


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return run_from(tmp_path_factory.mktemp("weights"), inner__lora_rank=4)


@pytest.fixture
def manifest(prepared: Run) -> Manifest:
    return prepared[0].manifest


@pytest.fixture
def store(prepared: Run, tmp_path: Path) -> BlobStore:
    return BlobStore(shutil.copytree(prepared[1].root, tmp_path / "blobs"))


@pytest.mark.expects_warning("was damaged")
def test_a_file_that_is_damaged_after_its_first_use_is_noticed(manifest: Manifest, store: BlobStore) -> None:
    initial_model(manifest, None, store)
    flip_bit(store.path(BlobId(manifest.initial_state.files[2])))
    with pytest.raises(UserError, match="is damaged on disk"):
        initial_model(manifest, None, store)


@pytest.mark.parametrize(
    "changes",
    [
        {NAME: torch.zeros(64, 16, dtype=torch.uint8), f"{NAME}_scales": torch.ones(3200)},
        {NAME: torch.zeros(64, 16, dtype=torch.uint8), f"{NAME}_scales": torch.ones(32).half()},
        {NAME: torch.zeros(64, 16, dtype=torch.uint8)},
        {f"{NAME}_scales": torch.ones(32)},
        {NAME: torch.full((64, 32), math.nan).bfloat16()},
        {"model.layers.0.input_layernorm.weight": torch.ones(1)},
        {"": torch.ones(1)},
    ],
    ids=["too many scales", "short scales", "no scales", "scales of floats", "NaN", "wrong shape", "unknown name"],
)
def test_a_crafted_file_is_refused(manifest: Manifest, store: BlobStore, changes: dict[str, Tensor]) -> None:
    files = [*manifest.initial_state.files]
    files[1] = store.put(encode_weights(stored_tensors(store, files[1]) | changes))
    crafted = manifest.model_copy(update={"initial_state": manifest.initial_state.model_copy(update={"files": files})})
    with pytest.raises(CheckpointError, match="organiser"):
        initial_model(crafted, None, store)


def test_files_that_lack_a_weight_are_refused(manifest: Manifest, store: BlobStore) -> None:
    files = [*manifest.initial_state.files]
    tensors = stored_tensors(store, files[1])
    del tensors[NAME]
    files[1] = store.put(encode_weights(tensors))
    crafted = manifest.model_copy(update={"initial_state": manifest.initial_state.model_copy(update={"files": files})})
    with pytest.raises(CheckpointError, match="organiser"):
        initial_model(crafted, None, store)


def test_the_size_of_frozen_weights_is_known_without_their_files(manifest: Manifest, store: BlobStore) -> None:
    expected, found = (
        sum(tensor.nbytes for tensor in streamed_tensors(model, 1))
        for model in (stored_shapes(manifest), initial_model(manifest, None, store))
    )
    assert found == expected > 0
