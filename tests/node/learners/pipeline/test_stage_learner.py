"""The trainer of a stage: its inner step and its measured speed."""

import itertools
import time

import pytest
import torch

from model.training.recipe import Recipe
from model.training.savings import Savings
from tests.node.learners.learners import stage_learner
from tests.node.learners.pipeline.stages import PER_MICROBATCH, microbatches, staged_manifest
from tests.node.learners.pipeline.workers import run_forward, two_workers


def test_a_stage_with_little_memory_trains_with_activation_checkpointing() -> None:
    recipe = Recipe(savings=Savings(quantized_state=True, checkpointing=True))
    first, learner = two_workers()[0], stage_learner(staged_manifest(2), stage=1, recipe=recipe)
    before = learner.flat.theta.clone()
    _, visit, gradient = run_forward(first, learner.trainer.worker, microbatches(1)[0])
    learner.trainer.worker.backward(visit, gradient)
    learner.trainer.worker.commit(visit)
    assert learner.end_iteration() == PER_MICROBATCH
    assert not torch.equal(learner.flat.theta, before)
    assert all(layer.checkpointing for layer in learner.trainer.worker.stage.model.layers.values())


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
    learner = stage_learner(staged_manifest(2), stage=1)
    clock = itertools.chain.from_iterable(itertools.pairwise(itertools.accumulate(passes_s, initial=0.0)))
    monkeypatch.setattr(time, "perf_counter", lambda: next(clock))
    assert learner.trainer.measure_forward() == pytest.approx(expected_s)
