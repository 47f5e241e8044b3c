"""DiLoCo and synchronous training, as short loops with the peers' own trainer. They have no network and no compression."""

import torch

from model.data.batches import Windows
from model.data.shards import ShardIndex, decode_tokens
from model.training.lr_schedule import lr_share
from node.learners.full_model_learner import FullModelLearner
from protocol.identity import BlobId
from tests.benchmarks.rivals import diloco
from tests.benchmarks.speedup_runs.setup import Result, Setup

DILOCO_MOMENTUM, DILOCO_OUTER_RATE = 0.7, 0.7
"""The better of two settings that were tried on this model. The paper has a momentum of 0.9."""
_BF16_BYTES = 2


def train_diloco(setup: Setup) -> Result:
    """All replicas take the steps of a round, and then one common outer step with Nesterov momentum."""
    row, batches = setup.row, _all_batches(setup)
    learners = [setup.new_learner() for _ in row.speeds]
    thetas = [learner.flat.theta for learner in learners]
    phi, momentum = thetas[0].clone(), torch.zeros_like(thetas[0])
    for round in range(row.periods):
        for learner in learners:
            _train_round(setup, learner, batches, round=round, num_batches=1)
        diloco(thetas, phi, momentum, alpha=DILOCO_MOMENTUM, beta=DILOCO_OUTER_RATE)
    return _result(setup, learners[0], num_all_reduces=row.periods)


def train_synchronously(setup: Setup) -> Result:
    """Every step uses the mean gradient of all replicas. They stay equal, so only one is computed."""
    row, batches, learner = setup.row, _all_batches(setup), setup.new_learner()
    for round in range(row.periods):
        _train_round(setup, learner, batches, round=round, num_batches=len(row.speeds))
    return _result(setup, learner, num_all_reduces=row.periods * _steps_per_period(setup))


def _train_round(setup: Setup, learner: FullModelLearner, batches: Windows, *, round: int, num_batches: int) -> None:
    num_steps, num_sequences = _steps_per_period(setup), num_batches * setup.manifest.inner.step_sequences
    for step in range(num_steps):
        done = (round + step / num_steps) / setup.row.periods
        warmup_steps = setup.manifest.inner.warmup_steps
        share = lr_share(done, num_steps=round * num_steps + step, warmup_steps=warmup_steps)
        list(learner.train(batches.next(num_sequences), lr_share=share))


def _steps_per_period(setup: Setup) -> int:
    return int(setup.row.speeds[0]) // setup.manifest.inner.step_sequences


def _all_batches(setup: Setup) -> Windows:
    manifest, store = setup.manifest, setup.store
    assert manifest.data.index is not None
    index = ShardIndex.unpack(store.read(BlobId(manifest.data.index)))
    tokens = decode_tokens(b"".join(store.read(BlobId(blob)) for blob, _ in index.entries), manifest.model.vocab_size)
    return Windows(tokens, seed=setup.row.seed, sequence_tokens=manifest.inner.sequence_tokens)


def _result(setup: Setup, learner: FullModelLearner, *, num_all_reduces: int) -> Result:
    """The traffic is that of ring all-reduces in bf16."""
    num_replicas = len(setup.row.speeds)
    ring_bytes = 2 * _BF16_BYTES * setup.manifest.num_trained * (num_replicas - 1) / num_replicas
    return Result(loss=learner.evaluate(), bytes_per_peer=num_all_reduces * ring_bytes, curve=[], exchanges={})
