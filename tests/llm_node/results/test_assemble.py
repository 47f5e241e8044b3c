"""The full model is assembled from the stages of an approved checkpoint."""

import itertools
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from llm_node.results.assemble import assemble
from llm_node.results.trained_model import TrainedModel
from model.architectures.initial_weights import initialise
from model.architectures.transformer import Transformer
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from tests.node.learners.learners import stage_learner
from tests.node.pipeline.stage_backups import MANIFEST, approve, publish


def test_the_full_model_is_assembled_from_its_stages(store: BlobStore, tmp_path: Path) -> None:
    approve(tmp_path, [publish(store, stage, round=4 + stage).snapshots[0] for stage in range(3)])
    weights, approved = assemble(MANIFEST, tmp_path, store)
    whole = Transformer(MANIFEST.decoder)
    initialise(whole, MANIFEST.initial_state.seed)
    assert approved.round == 4
    assert weights.keys() == dict(whole.named_parameters()).keys()
    assert all(torch.equal(weights[name], parameter) for name, parameter in whole.named_parameters())


def test_the_trained_model_can_compute_without_some_stages() -> None:
    whole = Transformer(MANIFEST.decoder)
    initialise(whole, MANIFEST.initial_state.seed)
    tokenizer: Any = None
    trained = TrainedModel(manifest=MANIFEST, model=whole, tokenizer=tokenizer, tokenizer_json=b"", round=1)
    tokens = torch.tensor([[3, 1, 4, 1, 5]])
    complete = whole.logits(tokens)
    trained.omit_stages([2])
    first, second = (stage_learner(MANIFEST, stage=stage).trainer.worker.stage for stage in range(2))
    hidden = second(first(first.embed(tokens)))
    torch.testing.assert_close(whole.logits(tokens), whole.model.norm(hidden) @ whole.head_weight.t())
    assert not torch.allclose(complete, whole.logits(tokens), atol=1e-4)
    for wrong in (0, 3, -1):
        with pytest.raises(UserError, match=f"cannot skip stage {wrong} of tiny; choose from 1 to 2"):
            trained.omit_stages([wrong])


@pytest.mark.parametrize("num_replacements", [1, 5])
def test_the_model_can_be_assembled_while_a_bootstrap_node_replaces_the_checkpoint(
    store: BlobStore, tmp_path: Path, num_replacements: int
) -> None:
    """The checkpoint is replaced and deleted each time before one of the first few files is opened."""
    rounds = iter(range(1, num_replacements + 2))

    class ReplacedStore(BlobStore):
        def path(self, blob: BlobId) -> Path:
            for round in itertools.islice(rounds, 1):
                for old in store.blobs():
                    store.remove(old)
                approve(tmp_path, [publish(store, stage, round=round, value=round).snapshots[0] for stage in range(3)])
            return super().path(blob)

    ReplacedStore(store.root).path(BlobId("0" * 64))
    weights, approved = assemble(MANIFEST, tmp_path, ReplacedStore(store.root))
    assert approved.round == num_replacements + 1
    assert {float(value) for tensor in weights.values() for value in tensor.flatten()} == {float(approved.round)}


def test_a_home_without_an_approved_checkpoint_is_reported(store: BlobStore, tmp_path: Path) -> None:
    with pytest.raises(
        UserError, match=r"no checkpoint of the whole model of tiny yet; .* use the home of the bootstrap node"
    ):
        assemble(MANIFEST, tmp_path, store)


def test_a_missing_stage_is_reported(store: BlobStore, tmp_path: Path) -> None:
    parts = [publish(store, stage, round=4).snapshots[0] for stage in range(3)]
    approve(tmp_path, parts)
    store.remove(BlobId(parts[1].root))
    with pytest.raises(UserError, match="the model of round 4 is damaged or missing"):
        assemble(MANIFEST, tmp_path, store)


def test_a_stage_that_cannot_be_decoded_is_reported(store: BlobStore, tmp_path: Path) -> None:
    parts = [publish(store, stage, round=4).snapshots[0] for stage in range(3)]
    parts[1] = parts[1].model_copy(update={"root": store.put(b"no weights")})
    approve(tmp_path, parts)
    with pytest.raises(UserError, match="stage 1 of this model is damaged"):
        assemble(MANIFEST, tmp_path, store)


def test_a_wrapped_model_has_no_stage_to_skip() -> None:
    trained = TrainedModel(
        manifest=planned_run("1m"), model=Mock(spec=[]), tokenizer=Mock(), tokenizer_json=b"", round=1
    )
    trained.omit_stages([])
    with pytest.raises(UserError, match="not split into stages"):
        trained.omit_stages([1])
