"""Trainers of a tiny run, with batches to train on."""

from __future__ import annotations

from typing import Any

from model.data.batches import Windows
from model.data.shards import ShardIndex, decode_tokens
from node.training.recipe import Recipe
from node.training.trainer import Trainer
from node.training.training_state import StepStats
from node.training.whole_trainer import WholeTrainer
from protocol.blobs import BlobStore
from protocol.identity import BlobId
from protocol.manifest import Manifest


def trainer_of(manifest: Manifest, store: BlobStore, **recipe: Any) -> Trainer:
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    return Trainer(manifest, heldout=heldout, recipe=Recipe(**recipe))


def batches_of(manifest: Manifest, store: BlobStore, *, seed: int = 1) -> Windows:
    assert manifest.data.index is not None
    shard, _ = ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries[0]
    tokens = decode_tokens(store.read(BlobId(shard)), manifest.model.vocab_size)
    return Windows(tokens, seed=seed, sequence_tokens=manifest.inner.sequence_tokens)


def step(trainer: WholeTrainer, batches: Windows) -> StepStats:
    size = trainer.step_size.sequences
    trainer.text = batches
    *_, stats = trainer.step(batches.draw_secretly(size) if trainer.adds_noise else batches.next(size))
    assert stats is not None
    return stats
