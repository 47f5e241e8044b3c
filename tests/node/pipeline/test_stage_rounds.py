"""A run with stages advances only while every stage has a peer, and every stage gets the run's training."""

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest

from tests.bootstrap.stories import key_of, story, swarm_of
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow

NAMES = ("s0", "s1", "s2")
ITERATION_TOKENS = 64
NUM_ITERATIONS = 12
BY_TOKENS: dict[str, Any] = {"sync__total_tokens": NUM_ITERATIONS * ITERATION_TOKENS}
BY_TIME: dict[str, Any] = {"total_rounds": 4}
STEP_S = 0.25


@pytest.fixture(scope="module")
def staged(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Three stages, of which a micro-batch visits stage 0 and one more."""
    return tiny_run(
        tmp_path_factory.mktemp("staged"),
        model__num_layers=3,
        pipeline__stages=3,
        pipeline__skipping="always",
        pipeline__microbatches=2,
        pipeline__microbatch_sequences=2,
    )


def machines_of(run: Run, folder: Path, **settings: Any) -> VirtualSwarm:
    """The machine s1 holds stage 1, and so on."""
    swarm = swarm_of(run, folder, **settings)
    swarm.assign_stages(s0=0, s1=1, s2=2)
    return swarm


def num_steps(swarm: VirtualSwarm, name: str) -> int:
    return sum(event["tokens"] > 0 for event in swarm.events(name, "iteration"))


def check_end(swarm: VirtualSwarm) -> None:
    assert all(swarm.summaries[name].finished and swarm.summaries[name].is_approved for name in NAMES)
    assert all(len(swarm.events(name, "iteration")) >= 8 and num_steps(swarm, name) > 1 for name in NAMES)


@pytest.mark.parametrize(("late", "length"), [(0, BY_TIME), (1, BY_TOKENS)], ids=["time", "tokens"])
@virtual
async def test_the_run_waits_for_a_missing_stage_and_all_nodes_say_so(
    staged: Run, tmp_path: Path, late: int, length: dict[str, Any]
) -> None:
    swarm = machines_of(staged, tmp_path, **length)
    early = [name for name in NAMES if name != NAMES[late]]
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, *early, step_s=STEP_S)
        await asyncio.sleep(60.0)
        for name in (*early, "organiser"):
            assert "lacks 1 machine" in swarm.recorded[name].texts("stages_missing")[-1]
        status = swarm.peers["s2"].node.status()  # type: ignore[attr-defined]
        assert (status.swarm.training, status.swarm.round, status.swarm.done_fraction) == (0, 0, 0.0)
        assert status.pipeline.why_waiting.startswith("The run waits for more machines. The swarm lacks")
        assert "lacks 1 machine" in swarm.peers["s2"].why_waiting
        swarm.start(tasks, NAMES[late], step_s=STEP_S)
    check_end(swarm)
    assert swarm.peers["s2"].shown_state == "leaving"
    assert all(swarm.peers[name].shown.progress.gradient_norm for name in NAMES)
    assert not any(swarm.events(name, "training_repeated") for name in NAMES)


@pytest.mark.parametrize("length", [BY_TIME, BY_TOKENS], ids=["time", "tokens"])
@virtual
async def test_training_that_a_stage_has_missed_is_repeated_even_after_the_others_have_finished(
    staged: Run, tmp_path: Path, length: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others finish in the time that the directory needs to notice the crash."""
    monkeypatch.setattr("node.pipeline.machine_views.MACHINE_SILENCE_S", math.inf)
    swarm = machines_of(staged, tmp_path, **length)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "s0", "s1", step_s=STEP_S)
        crashing = tasks.create_task(swarm.live("s2", step_s=STEP_S))
        await eventually(lambda: num_steps(swarm, "s2") > 0, poll_s=0.1)
        swarm.network.crash(key_of("s2").peer_id)
        crashing.cancel()
        await swarm.until("s0", "submitting")
        await asyncio.sleep(30.0)
        assert not swarm.peers["s0"].session.run.facts.has_ended
        swarm.start(tasks, "s2", step_s=STEP_S)
    check_end(swarm)
    assert swarm.events("s0", "training_repeated")[0]["round"] <= 1


@virtual
async def test_no_data_is_used_up_while_the_microbatches_are_lost(staged: Run, tmp_path: Path) -> None:
    swarm = machines_of(staged, tmp_path, pipeline__skip_ratio=0.0, **BY_TOKENS)
    async with story() as tasks:
        swarm.start(tasks, "s0", "s1", step_s=STEP_S)
        crashing = tasks.create_task(swarm.live("s2", step_s=1.0))
        await eventually(lambda: num_steps(swarm, "s2") > 0, poll_s=0.1)
        swarm.network.crash(key_of("s2").peer_id)
        crashing.cancel()
        await asyncio.sleep(60.0)
        assert swarm.events("s0", "stages_missing")[-1]["stages"] == [2]
        assert swarm.peers["s0"].shown.session.run.facts.trained.used_fraction < 0.5
        swarm.stop("s0", "s1")


@virtual
async def test_all_stages_share_one_clock_after_a_peer_was_replaced(staged: Run, tmp_path: Path) -> None:
    swarm = machines_of(staged, tmp_path, total_rounds=100)
    async with story() as tasks:
        swarm.start(tasks, "s0", "s1", step_s=1.0)
        first = tasks.create_task(swarm.live("s2", step_s=1.0))
        await eventually(lambda: num_steps(swarm, "s2") > 1)
        swarm.stop("s2")
        await first
        await asyncio.sleep(20.0)
        swarm.start(tasks, "s2", step_s=1.0)
        await asyncio.sleep(30.0)
        assert all(swarm.peers[name].shown_state == "training" for name in NAMES)
        positions = [swarm.peers[name].shown.session.run.clock.position for name in NAMES]
        swarm.stop()
    assert max(positions) - min(positions) < 0.05
