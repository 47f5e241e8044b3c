"""The trainer of a stage: its inner step and its measured speed."""

import asyncio
import itertools
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, patch

import numpy as np
import pytest
import torch

from model.training.memory_optimizations import MemoryOptimizations
from model.training.recipe import Recipe
from model.training.trainer import StepStats
from node.pipeline.steps import PipelineSteps
from protocol.run.run_facts import RunFacts
from protocol.run.step_rule import StepConditions
from tests.model.training.rates import recording_rates
from tests.node.learners.learners import device_learner, stage_learner
from tests.node.pipeline.records import swarm
from tests.node.pipeline.stages import PER_MICROBATCH, Pipeline, full_model, microbatches, staged_manifest
from tests.node.pipeline.workers import run_forward, two_workers
from tests.protocol.samples import virtual


def test_a_stage_with_little_memory_trains_with_activation_checkpointing() -> None:
    recipe = Recipe(optimizations=MemoryOptimizations(quantized_state=True, checkpointing=True))
    first, learner = two_workers()[0], stage_learner(staged_manifest(2), stage=1, recipe=recipe)
    before = learner.flat.theta.clone()
    _, visit, gradient = run_forward(first, learner.trainer.worker, microbatches(1)[0])
    learner.trainer.worker.backward(visit, gradient)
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


def test_a_stage_steps_with_the_settings_of_a_full_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("model.training.optimizer.LEARNT_LOSS", 20.0)
    monkeypatch.setattr("model.training.device_backend.initial_model", lambda *_, **__: full_model(seed=0))
    (tokens,) = microbatches(1)
    whole = staged_manifest(1)
    inner = whole.inner.model_copy(update={"step_sequences": len(tokens), "steps_grow": False})
    split = staged_manifest(2, microbatches=1).model_copy(update={"inner": inner})
    conditions = StepConditions(tokens_per_s=1.0, run_tokens=400 * PER_MICROBATCH)
    full = device_learner(whole.model_copy(update={"inner": inner}), heldout=np.zeros(0, dtype=np.uint16)).trainer
    with recording_rates() as expected:
        list(full.step(tokens, conditions=conditions))
    first, second = (stage_learner(split, stage=stage).trainer for stage in range(2))
    visit = second.worker.admit(first.worker.infer(tokens))
    visit.loss, gradient = first.worker.loss(first.worker.admit(tokens), second.worker.forward(visit))
    second.worker.backward(visit, gradient)
    with recording_rates() as rates:
        second.step(conditions)
    assert rates == pytest.approx(expected)
    assert 0 < rates[0] < 0.5 * second.optimizer.param_groups[0]["lr"], "the loss is far below LEARNT_LOSS"
    for key in ("lr", "smoothing", "batch_tokens"):
        assert second.optimizer.param_groups[0][key] == pytest.approx(full.optimizer.param_groups[0][key])


@virtual
async def test_an_origin_rests_between_iterations_while_the_next_peer_is_dead() -> None:
    async with Pipeline(2) as pipeline:
        origin, dead = pipeline.peers
        pipeline.network.crash(dead.peer)
        records = swarm(0, 1, p0=1.0, p1=10.0)
        session = Mock(manifest=staged_manifest(2, microbatches=1), compute=origin.compute)
        session.node.transport = origin.transport
        session.node.directory = Mock(
            neighbourhood=records, all_records=records, neighbours={dead.peer: records[dead.peer]}
        )
        session.announcement.certificate = None
        session.progress.forward_s = 1.0
        session.run.facts.total_rounds = 0
        await origin.server.close()
        source = Mock(next=AsyncMock(return_value=microbatches(1)[0]))
        steps = PipelineSteps(
            session,
            worker=origin.worker,
            step_optimizer=int,
            source=source,
            heldout=np.zeros(0, dtype=np.uint16),
            uplink=origin.uplink,
        )
        seconds = [(await steps.step())[1] for _ in range(3)]
        assert asyncio.get_running_loop().time() - sum(seconds) == pytest.approx(2 * 3 * (1.0 + 10.0), rel=0.1)
        await steps.close()


@pytest.mark.parametrize("stage", [0, 1])
def test_the_passes_for_compiling_leave_no_gradient(stage: int, monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = stage_learner(staged_manifest(6), stage=stage).trainer
    trainer.recipe = replace(trainer.recipe, uses_triton=True)  # a CPU still does not use it
    monkeypatch.setattr(type(trainer.manifest), "may_have_conversations", True)
    with patch.object(trainer.worker, "backward", wraps=trainer.worker.backward) as backward:
        trainer.measure_forward()
    assert backward.call_count == 2
    assert trainer.worker.num_tokens == 0
    assert not any(weight.grad is None or weight.grad.any() for weight in trainer.worker.stage.parameters())


async def test_a_replica_counts_the_whole_pipeline_and_failed_iterations_do_not_shorten_a_wait() -> None:
    learner = stage_learner(staged_manifest(2), stage=1)
    run = Mock(tokens_per_s=1.0, expected_tokens=1e6, facts=RunFacts(staged_manifest(2)))
    learner.session = Mock(run=run)
    results = [(StepStats(loss=1.0, tokens=PER_MICROBATCH), 6.0), *[(StepStats(loss=1.0, tokens=0), 0.01)] * 20]
    learner.steps = Mock(step=AsyncMock(side_effect=results), num_trained=3)
    for _ in results:
        await learner.step(1.0)
    assert (run.facts.trained.num_microbatches, learner.microbatch_s) == (3, 2.0)
