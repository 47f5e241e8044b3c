"""Learners of a tiny run, with batches to train on."""

from __future__ import annotations

from typing import Any

from model.data.batches import Windows
from model.data.shards import ShardIndex, decode_tokens
from model.training.recipe import Recipe
from node.learners.device_learner import DeviceLearner
from node.learners.whole_learner import WholeLearner
from node.rounds.learner import StepStats
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import Manifest


def learner_of(manifest: Manifest, store: BlobStore, **recipe: Any) -> DeviceLearner:
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    return DeviceLearner(manifest, heldout=heldout, recipe=Recipe(**recipe))


def batches_of(manifest: Manifest, store: BlobStore, *, seed: int = 1) -> Windows:
    assert manifest.data.index is not None
    shard, _ = ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries[0]
    tokens = decode_tokens(store.read(BlobId(shard)), manifest.model.vocab_size)
    return Windows(tokens, seed=seed, sequence_tokens=manifest.inner.sequence_tokens)


def step(learner: WholeLearner, batches: Windows) -> StepStats:
    size = learner.step_size.sequences
    learner.text = batches
    *_, stats = learner.train(batches.draw_secretly(size) if learner.recipe.noise else batches.next(size))
    assert stats is not None
    return stats
