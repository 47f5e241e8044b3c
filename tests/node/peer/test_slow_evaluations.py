"""A run ends with an approved model even if measuring a loss takes hours, as for 70B on a CPU."""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from bootstrap.checkpoints.model_check import full_model_loss
from node.rounds.training_state import TrainingState
from tests.bootstrap.stories import swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualCompute, unbound
from tests.protocol.samples import virtual

pytestmark = pytest.mark.slow

HOUR_S = 3600.0


def slow_down(monkeypatch: pytest.MonkeyPatch, slow: object, seconds: float, *, call_s: float = 0.05) -> None:
    """The function `slow` takes this long on the nodes with this `call_s`. The tiny model gets the time limit of a large one."""
    real = VirtualCompute.run

    async def run(compute: VirtualCompute, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
        if unbound(function) is slow and compute._seconds == call_s:
            await asyncio.sleep(seconds)
        return await real(compute, function, *args, **kwargs)

    monkeypatch.setattr(VirtualCompute, "run", run)
    monkeypatch.setattr("protocol.deadlines.MAX_PATIENCE_S_PER_PARAMETER", 1.0)
    monkeypatch.setattr("node.peer.ending.URGENT_BEAT_S", 10.0)


@virtual
async def test_a_peer_waits_for_checks_that_take_hours(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down(monkeypatch, full_model_loss, HOUR_S)
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    started_s = asyncio.get_running_loop().time()
    async with swarm.organiser():
        assert (await swarm.live("a")).is_approved
    assert asyncio.get_running_loop().time() > started_s + 2 * HOUR_S  # an earlier checkpoint comes first
    assert "to measure a loss" in swarm.recorded["a"].texts("submitting")[-1]


@pytest.mark.parametrize("fate", ["hangs", "stops"])
@virtual
async def test_a_check_that_never_ends_does_not_hold_a_peer(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fate: str
) -> None:
    slow_down(monkeypatch, full_model_loss, 1000 * HOUR_S)
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    if fate == "hangs":
        per_parameter_s = 100 / swarm.signed.manifest.num_parameters
        monkeypatch.setattr("protocol.deadlines.MAX_PATIENCE_S_PER_PARAMETER", per_parameter_s)
    async with asyncio.timeout(700), asyncio.TaskGroup() as tasks, swarm.organiser():
        peer = tasks.create_task(swarm.live("a"))
        await (peer if fate == "hangs" else asyncio.sleep(500))
    assert not peer.result().is_approved


@virtual
async def test_peers_with_slow_evaluations_agree_without_the_bootstrap_node(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down(monkeypatch, TrainingState.keep_better_result, 600.0, call_s=0.06)
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    await asyncio.gather(swarm.live("a"), swarm.live("slow", call_s=0.06))
    assert torch.equal(swarm.weights("a"), swarm.weights("slow"))


@virtual
async def test_the_approval_waits_for_a_slow_loss_on_local_data(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down(monkeypatch, TrainingState.keep_better_result, 600.0, call_s=0.06)
    swarm = swarm_of(run, tmp_path, total_rounds=2, data__kind="local", data__index=None, data__train_tokens=0)
    (text := tmp_path / "diary.txt").write_text("".join(random.Random(0).choices("QZ", k=12_000)))
    async with swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", local_data=text)
        swarm.start(tasks, "slow", local_data=text, call_s=0.06)
        await asyncio.sleep(550)
        assert not swarm.peers["a"].node.facts.has_ended
    assert all(summary.is_approved for summary in swarm.summaries.values())
