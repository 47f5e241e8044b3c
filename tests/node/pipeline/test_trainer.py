"""The trainer of a stage: its inner step and its measured speed."""

import itertools
import math
import time

import pytest
import torch

from node.pipeline.trainer import StageTrainer
from tests.node.pipeline.stages import PER_MICROBATCH, microbatches, staged_manifest
from tests.node.pipeline.workers import SHAPE, run_forward, two_workers


def test_a_stage_with_little_memory_trains_without_optimizer_state() -> None:
    first, trainer = two_workers()[0], StageTrainer(staged_manifest(2), stage=1, saves_memory=True)
    before = trainer.flat.theta.clone()
    _, visit, gradient = run_forward(first, trainer.worker, microbatches(1)[0])
    trainer.worker.backward(visit, gradient)
    trainer.worker.commit(visit)
    assert trainer.step() == PER_MICROBATCH
    assert not torch.equal(trainer.flat.theta, before)
    assert not trainer.optimizer.state


@pytest.mark.parametrize(
    ("passes_s", "expected_s"),
    [
        ([0.03, 0.02, 0.04, 0.001, 0.02] * 10, 0.001),  # other programs interrupt most passes
        ([3.0, 2.0, 1.0], 2.0),  # only two passes, because they are slow
    ],
)
def test_the_measured_speed_is_that_of_the_fastest_of_a_few_passes(
    monkeypatch: pytest.MonkeyPatch, passes_s: list[float], expected_s: float
) -> None:
    trainer = StageTrainer(staged_manifest(2), stage=1)
    clock = itertools.chain.from_iterable(itertools.pairwise(itertools.accumulate(passes_s, initial=0.0)))
    monkeypatch.setattr(time, "perf_counter", lambda: next(clock))
    assert trainer.measure_forward() == pytest.approx(expected_s)


@pytest.mark.parametrize(("passes_s", "fastest"), [([3.0, 2.0, 3.0, 4.0], "bf16"), ([3.0, 4.0, 2.0, 4.0], "fp32")])
def test_a_stage_computes_in_the_dtype_that_was_measured_as_faster(
    monkeypatch: pytest.MonkeyPatch, passes_s: list[float], fastest: str
) -> None:
    trainer, hidden = StageTrainer(staged_manifest(2), stage=1), torch.linspace(-1, 1, math.prod(SHAPE)).view(SHAPE)
    exact = trainer.worker.run_layers(hidden)
    clock = itertools.chain.from_iterable(itertools.pairwise(itertools.accumulate(passes_s, initial=0.0)))
    monkeypatch.setattr(time, "perf_counter", lambda: next(clock))
    assert trainer.measure_forward(["fp32", "bf16"]) == 2.0
    found = trainer.worker.run_layers(hidden)
    assert torch.equal(found, exact) == (fastest == "fp32")
    torch.testing.assert_close(found, exact, rtol=0, atol=0.01)
