"""The whole model is assembled from the copies of its stages."""

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch

from model.initial_weights import initialise
from model.transformer import Transformer
from node.pipeline.trainer import StageTrainer
from node.results.assemble import assemble
from node.results.trained_model import TrainedModel
from protocol.blobs import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from tests.node.state.archives import MANIFEST, archive, publish


def test_the_whole_model_is_assembled_from_copies_of_its_stages(store: BlobStore, tmp_path: Path) -> None:
    archive(store, tmp_path, [publish(store, stage, round=4 + stage) for stage in range(3)])
    weights, round = assemble(MANIFEST, tmp_path, store)
    whole = Transformer(MANIFEST.model)
    initialise(whole, MANIFEST.initial_state.seed)
    assert round == 4
    assert weights.keys() == dict(whole.named_parameters()).keys()
    assert all(torch.equal(weights[name], parameter) for name, parameter in whole.named_parameters())


def test_the_trained_model_can_compute_without_some_stages() -> None:
    whole = Transformer(MANIFEST.model)
    initialise(whole, MANIFEST.initial_state.seed)
    tokenizer: Any = None
    trained = TrainedModel(manifest=MANIFEST, model=whole, tokenizer=tokenizer, tokenizer_json=b"", round=1)
    tokens = torch.tensor([[3, 1, 4, 1, 5]])
    complete = whole.logits(tokens)
    trained.omit_stages([2])
    first, second = (StageTrainer(MANIFEST, stage=stage).worker.stage for stage in range(2))
    hidden = second(first(first.embed(tokens)))
    torch.testing.assert_close(whole.logits(tokens), whole.model.norm(hidden) @ whole.head_weight.t())
    assert not torch.allclose(complete, whole.logits(tokens), atol=1e-4)
    for wrong in (0, 3, -1):
        with pytest.raises(UserError, match=f"cannot skip stage {wrong} of tiny; choose from 1 to 2"):
            trained.omit_stages([wrong])


@pytest.mark.parametrize("num_replacements", [1, 5])
def test_the_model_can_be_assembled_while_a_bootstrap_node_replaces_the_copies(
    store: BlobStore, tmp_path: Path, num_replacements: int
) -> None:
    """All copies are replaced each time before one of the first few is opened."""
    rounds = iter(range(1, num_replacements + 2))

    class ReplacedStore(BlobStore):
        def path(self, blob: BlobId) -> Path:
            for round in itertools.islice(rounds, 1):
                archive(store, tmp_path, [publish(store, stage, round=round, value=round) for stage in range(3)])
            return super().path(blob)

    ReplacedStore(store.root).path(BlobId("0" * 64))
    weights, round = assemble(MANIFEST, tmp_path, ReplacedStore(store.root))
    assert {float(value) for tensor in weights.values() for value in tensor.flatten()} == {float(round)}


def test_a_missing_copy_is_reported(store: BlobStore, tmp_path: Path) -> None:
    records = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, records)
    store.remove(BlobId(records[1].snapshots[0].root))
    with pytest.raises(UserError, match=r"is not in .*; fetch it first"):
        assemble(MANIFEST, tmp_path, store)
