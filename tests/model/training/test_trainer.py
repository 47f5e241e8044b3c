"""The trainer of a full model."""

from pathlib import Path

import pytest
import torch

from model.architectures.layers.precision import Precision
from model.training.memory_optimizations import MemoryOptimizations
from tests.node.learners.learners import backend_of, batch_size_of, batches_of, learner_of, step, weights_of
from tests.node.runs import tiny_run


def test_measuring_the_loss_of_other_weights_does_not_change_ours(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    learner, batches = learner_of(signed.manifest, store), batches_of(signed.manifest, store)
    fresh = weights_of(learner)
    untrained = learner.evaluate()
    for _ in range(10):
        step(learner, batches)
    before = learner.flat.theta.clone()
    assert learner.evaluate(fresh) == untrained
    assert learner.evaluate() < untrained
    assert torch.equal(learner.flat.theta, before)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_peer_with_little_memory_learns(tmp_path: Path, dtype: torch.dtype) -> None:
    torch.manual_seed(0)  # weights in 16 bits are rounded at random
    signed, store = tiny_run(tmp_path)
    optimizations = MemoryOptimizations(quantized_state=True, checkpointing=True, bf16_weights=dtype == torch.bfloat16)
    learner = learner_of(signed.manifest, store, optimizations=optimizations, precision=Precision(dtype))
    batches = batches_of(signed.manifest, store)
    assert learner.flat.theta.dtype == backend_of(learner).gradients.vector.dtype == dtype
    untrained = learner.evaluate()
    for _ in range(20):
        step(learner, batches)
    learner.state.end_round(1)
    assert learner.evaluate() < untrained - 0.3
    assert learner.evaluate() == pytest.approx(learner.evaluate(weights_of(learner)), abs=1e-3)
    assert learner.state.checkpoint()[0]["optimizer.0.exp_avg"].dtype == torch.uint8


def test_a_step_is_dropped_if_the_weights_are_replaced_during_it(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=2)
    learner = learner_of(signed.manifest, store, micro_batch_size=1)
    parts = learner.train(batches_of(signed.manifest, store).next(2), must_pause=lambda: True)
    assert next(parts) is None
    learner.state.adopt(weights_of(learner), 1)
    weights = learner.flat.theta.clone()
    stats = next(parts)
    assert stats is not None
    assert stats.tokens == 0
    assert torch.equal(learner.flat.theta, weights)


@pytest.mark.parametrize("num_sequences", [1, 9])
def test_a_step_counts_the_tokens_of_any_number_of_sequences(tmp_path: Path, num_sequences: int) -> None:
    """But with noise the number is secret."""
    signed, store = tiny_run(tmp_path)
    sequences = batches_of(signed.manifest, store).next(num_sequences)
    for noise, expected in ((0.0, num_sequences), (1.0, signed.manifest.inner.step_sequences)):
        learner = learner_of(signed.manifest, store, noise=noise)
        list(learner.train(sequences))
        assert learner.state.tokens == expected * signed.manifest.inner.sequence_tokens


def test_a_step_reports_its_gradient_norm_before_clipping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("model.training.optimizer.CLIP_NORM", 1e-3)
    signed, store = tiny_run(tmp_path)
    learner = learner_of(signed.manifest, store)
    gradients = backend_of(learner).gradients
    gradients.compute(batches_of(signed.manifest, store).next(batch_size_of(learner)))
    expected = float(gradients.vector.norm())
    batches = batches_of(signed.manifest, store)
    assert step(learner, batches).gradient_norm == pytest.approx(expected, rel=1e-4)
