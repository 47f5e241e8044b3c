"""DiLoCo and synchronous training, as short loops with the peers' own trainer. They have no network and no compression."""

import torch

from model.data.batches import RoundBatches
from model.data.shards import ShardIndex, decode_tokens
from node.training.trainer import Trainer
from protocol.identity import BlobId
from tests.benchmarks.rivals import diloco
from tests.benchmarks.speedup_runs.setup import Result, Setup

DILOCO_MOMENTUM, DILOCO_OUTER_RATE = 0.7, 0.7
"""The better of two settings that were tried on this model. The paper has a momentum of 0.9."""
_BF16_BYTES = 2


def train_diloco(setup: Setup) -> Result:
    """All replicas take the steps of a round, and then one common outer step with Nesterov momentum."""
    row, batches = setup.row, _all_batches(setup)
    trainers = [setup.new_trainer() for _ in row.steps]
    thetas = [trainer.flat.theta for trainer in trainers]
    phi, momentum = thetas[0].clone(), torch.zeros_like(thetas[0])
    for round in range(row.rounds):
        for trainer in trainers:
            _train_round(setup, trainer, batches, round=round, num_batches=1)
        diloco(thetas, phi, momentum, alpha=DILOCO_MOMENTUM, beta=DILOCO_OUTER_RATE)
    return _result(setup, trainers[0], num_all_reduces=row.rounds)


def train_synchronously(setup: Setup) -> Result:
    """Every step uses the mean gradient of all replicas. They stay equal, so only one is computed."""
    row, batches, trainer = setup.row, _all_batches(setup), setup.new_trainer()
    for round in range(row.rounds):
        _train_round(setup, trainer, batches, round=round, num_batches=len(row.steps))
    return _result(setup, trainer, num_all_reduces=row.rounds * int(row.steps[0]))


def _train_round(setup: Setup, trainer: Trainer, batches: RoundBatches, *, round: int, num_batches: int) -> None:
    num_steps, num_sequences = int(setup.row.steps[0]), num_batches * setup.manifest.inner.step_sequences
    for step in range(num_steps):
        trainer.position = round + step / num_steps
        trainer.gradients.compute(batches.next(num_sequences))
        trainer.take_step(num_sequences * setup.manifest.inner.sequence_tokens)


def _all_batches(setup: Setup) -> RoundBatches:
    manifest, store = setup.manifest, setup.store
    assert manifest.data.index is not None
    index = ShardIndex.unpack(store.read(BlobId(manifest.data.index)))
    tokens = decode_tokens(b"".join(store.read(BlobId(blob)) for blob, _ in index.entries), manifest.model.vocab_size)
    return RoundBatches(tokens, seed=setup.row.seed, sequence_tokens=manifest.inner.sequence_tokens)


def _result(setup: Setup, trainer: Trainer, *, num_all_reduces: int) -> Result:
    """The traffic is that of ring all-reduces in bf16."""
    num_replicas = len(setup.row.steps)
    ring_bytes = 2 * _BF16_BYTES * setup.manifest.num_trained * (num_replicas - 1) / num_replicas
    return Result(loss=trainer.evaluate(), bytes_per_peer=num_all_reduces * ring_bytes, curve=[], exchanges={})
