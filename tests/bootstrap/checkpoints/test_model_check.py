"""The bootstrap node measures the loss of a checkpoint."""

import math
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import save

from bootstrap.checkpoints.model_check import MAX_TOKENS, full_model, full_model_loss
from model.architectures.layers.precision import Precision
from model.data.shards import boundary
from node.computing.device_choice import InferenceDevice
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.identity import BlobId
from tests.model.data.packed import as_shard, conversations, loss_of_each_alone
from tests.model.hardware.fake_gpus import FakeGpu, plug_in, refuse_tensors
from tests.model.shapes import our_decoder
from tests.node.pipeline.stage_backups import MANIFEST, publish


def test_the_loss_is_measured_on_an_answer_after_a_very_long_question(store: BlobStore) -> None:
    parts = [publish(store, stage, round=1).snapshots[0] for stage in range(3)]
    edge = boundary(np.dtype("<i2"))
    tokens = np.array([edge, *[~5] * 2 * MAX_TOKENS, 6, 7, 8, edge], "<i2")
    assert full_model_loss(MANIFEST, store, parts, tokens, InferenceDevice("cpu")) == pytest.approx(
        math.log(MANIFEST.model.vocab_size), rel=0.2
    )


def test_the_loss_does_not_depend_on_the_fastest_precision(store: BlobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    parts = [publish(store, stage, round=1).snapshots[0] for stage in range(3)]
    tokens = np.arange(200, dtype="<i2") % 9
    expected = full_model_loss(MANIFEST, store, parts, tokens, InferenceDevice("cpu"))
    monkeypatch.setattr("node.computing.device_choice.MIN_PARAMETERS_FOR_TRIAL", 0)
    monkeypatch.setattr("node.computing.device_choice.frozen_matrices", lambda _: ())  # as if they had 16 bits
    monkeypatch.setattr("node.computing.device_choice.inference_precision", lambda _: Precision(torch.bfloat16))
    assert full_model_loss(MANIFEST, store, parts, tokens, InferenceDevice("cpu")) == expected


@pytest.mark.expects_warning("too little free memory, so the CPU")
def test_the_check_tries_the_gpu_and_gives_its_memory_back(store: BlobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    parts = [publish(store, stage, round=1).snapshots[0] for stage in range(3)]
    tokens = np.arange(200, dtype="<i2") % 9
    expected = full_model_loss(MANIFEST, store, parts, tokens, InferenceDevice("cpu"))
    gpus = plug_in(monkeypatch, FakeGpu())
    attempts = refuse_tensors(monkeypatch)
    assert full_model_loss(MANIFEST, store, parts, tokens, InferenceDevice()) == expected
    assert len(attempts) == gpus.num_releases == 1


def test_packed_conversations_have_the_loss_of_each_alone(store: BlobStore) -> None:
    parts = [publish(store, stage, round=1).snapshots[0] for stage in range(3)]
    chats = conversations(9, 8, 7, 6, 4)
    expected = loss_of_each_alone(our_decoder(full_model(MANIFEST, store, parts)).logits, chats).item()
    assert full_model_loss(MANIFEST, store, parts, as_shard(chats), InferenceDevice("cpu")) == pytest.approx(
        expected, abs=1e-5
    )


def test_weights_that_were_deleted_meanwhile_are_a_checkpoint_error(store: BlobStore) -> None:
    parts = [publish(store, stage, round=1).snapshots[0] for stage in range(3)]
    store.remove(BlobId(parts[0].root))
    with pytest.raises(CheckpointError, match="cannot be read"):
        full_model(MANIFEST, store, parts)


def test_the_weights_of_a_script_must_be_finite(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    good, bad = (store.put(save({"weight": torch.full((3,), value)})) for value in (0.0, torch.nan))
    custom = Mock(kind="custom", num_trained=3, initial_state=Mock(files=[good]))
    assert full_model_loss(custom, store, [Mock(root=good)], Mock(), Mock()) is None
    with pytest.raises(CheckpointError, match=r"finite|NaN"):
        full_model_loss(custom, store, [Mock(root=bad)], Mock(), Mock())
