"""Learners without a swarm, with batches to train on. Only their plain methods work."""

import math
from typing import Any
from unittest.mock import Mock

import numpy as np
from torch import Tensor

from model.data.batches import Windows
from model.data.shards import ShardIndex, Tokens, decode_tokens
from model.formats.weights import encode_weights
from model.training.device_backend import DeviceBackend
from model.training.initial_model import initial_model
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.trainer import FullModelTrainer, StepStats
from node.computing.compute import Compute
from node.learners.full_model_learner import FullModelLearner
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.stage_trainer import StageTrainer
from node.pipeline.stage_learner import StageLearner
from node.rounds.learner import Learner
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from tests.node.virtual_swarm import VirtualCompute


def _no_source() -> Any:
    return Mock(spec=["state_dict"], state_dict=lambda: None, local_heldout=None, num_local_sequences=0)


def learner_with(trainer: FullModelTrainer, compute: Compute | None = None) -> FullModelLearner:
    return FullModelLearner(
        trainer,
        source=_no_source(),
        compute=compute or VirtualCompute(seconds_per_call=0.0),
        run=Mock(tokens_per_s=0.0, speed_fraction=1.0, round_s=60.0, expected_tokens=math.inf, must_rest=False),
    )


def device_learner(
    manifest: Manifest, *, heldout: Tokens, store: BlobStore | None = None, recipe: Recipe = PLAIN_RECIPE
) -> FullModelLearner:
    return learner_with(
        FullModelTrainer(manifest, DeviceBackend(manifest, store=store, recipe=recipe), heldout=heldout)
    )


def stage_learner(
    manifest: Manifest, *, stage: int, store: BlobStore | None = None, recipe: Recipe = PLAIN_RECIPE
) -> StageLearner:
    return StageLearner(
        StageTrainer(manifest, initial_model(manifest, stage, store, recipe=recipe), recipe=recipe),
        session=Mock(spec=["compute"], compute=VirtualCompute(seconds_per_call=0.0)),
        source=Mock(spec=["state_dict"], state_dict=dict),
        heldout=np.zeros(0, dtype=np.uint16),
        uplink=Uplink(),
    )


def backend_of(learner: FullModelLearner) -> DeviceBackend:
    backend = learner.trainer.backend
    assert isinstance(backend, DeviceBackend)
    return backend


def learner_of(manifest: Manifest, store: BlobStore, **recipe: Any) -> FullModelLearner:
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    return device_learner(manifest, heldout=heldout, recipe=Recipe(**recipe))


def batches_of(manifest: Manifest, store: BlobStore, *, seed: int = 1) -> Windows:
    assert manifest.data.index is not None
    shard, _ = ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries[0]
    tokens = decode_tokens(store.read(BlobId(shard)), manifest.model.vocab_size)
    return Windows(tokens, seed=seed, sequence_tokens=manifest.inner.sequence_tokens)


def batch_size_of(learner: FullModelLearner) -> int:
    return learner.trainer.settings(learner.conditions).batch_sequences


def step(learner: FullModelLearner, batches: Windows) -> StepStats:
    size = batch_size_of(learner)
    learner.text = batches
    *_, stats = learner.train(batches.draw_secretly(size) if learner.recipe.noise else batches.next(size))
    assert stats is not None
    return stats


def weights_of(learner: Learner) -> dict[str, Tensor]:
    """A copy of the weights that a snapshot of this learner has."""
    return learner.flat.views(learner.state.result.clone())


def snapshot_of(learner: Learner) -> bytes:
    return encode_weights(weights_of(learner))
