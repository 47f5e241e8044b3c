"""Rounds of 3 seconds, with wrong system clocks and with micro-batches that last longer than a round."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from protocol.simulated.links import LinkSpec
from tests.node.runs import Run, changed, in_slices
from tests.node.virtual_swarm import Room, StepCompute, VirtualSwarm
from tests.protocol.samples import ticket, virtual

pytestmark = pytest.mark.slow


def short_rounds(run: Run, folder: Path, *, num_slices: int = 1) -> VirtualSwarm:
    run = changed(run, sync__round_s=60.0, sync__min_round_s=3.0, sync__first_round_s=3.0, sync__total_rounds=0)
    swarm = VirtualSwarm(in_slices(run, num_slices), folder)
    swarm.network.default_link = LinkSpec(latency_s=0.05, bytes_per_s=1e7)
    return swarm


def rounds_with_partner(swarm: VirtualSwarm, name: str) -> set[int]:
    return {event["round"] for event in swarm.events(name, "exchange") if event["outcome"] in ("averaged", "clipped")}


def spread_s(swarm: VirtualSwarm) -> float:
    left_s = [peer.session.run.clock.left_s(0) for peer in swarm.peers.values()]
    return max(left_s) - min(left_s)


@pytest.mark.parametrize(("num_slices", "error_s"), [(1, 8.0), (3, -5.0), (1, -14.0), (3, 50.0)])
@virtual
async def test_a_joiner_with_a_wrong_clock_averages_without_the_bootstrap_node(
    run: Run, tmp_path: Path, num_slices: int, error_s: float
) -> None:
    swarm = short_rounds(run, tmp_path, num_slices=num_slices)
    right, wrong = "ab" if num_slices == 1 else "ba"
    swarm.clock_errors_s[wrong] = error_s
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, right)
        await asyncio.sleep(15.0)
        swarm.start(tasks, wrong)
        await swarm.until(wrong, "step")
        await asyncio.sleep(36.0)
        swarm.stop()
    assert len(rounds_with_partner(swarm, wrong)) >= 10
    assert spread_s(swarm) < 0.2
    assert swarm.peers[right].session.node.resources.clock.offset_s == 0.0


@virtual
async def test_peers_whose_clocks_all_differ_agree_and_do_not_drift(run: Run, tmp_path: Path) -> None:
    swarm = short_rounds(run, tmp_path)
    swarm.clock_errors_s = {"a": -4.0, "b": 1.0, "c": 3.0, "d": 9.0}
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, *"abcd", step_s=3.0)
        await asyncio.sleep(40.0)
        assert spread_s(swarm) < 0.2
        clock = swarm.peers["a"].session.node.resources.clock
        before_s = clock.offset_s
        swarm.clock_errors_s["d"] = 6.0
        await asyncio.sleep(6.0)
        assert spread_s(swarm) < 0.2, "a peer notices that its clock was set"
        await asyncio.sleep(140.0)
        assert clock.offset_s == pytest.approx(before_s, abs=0.01)
        swarm.stop()


@virtual
async def test_public_peers_follow_the_trusted_clocks_and_have_no_vote(run: Run, tmp_path: Path) -> None:
    swarm = short_rounds(run, tmp_path)
    swarm.clock_errors_s = dict.fromkeys("abc", 6.0)
    async with swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=3.0)
        swarm.start(
            tasks, "b", "c", step_s=3.0, invited=ticket("anyone", kind="public", run=swarm.signed.manifest.run_id)
        )
        await asyncio.sleep(40.0)
        for peer in swarm.peers.values():
            assert peer.session.node.resources.clock.offset_s == pytest.approx(-6.0, abs=0.1)
        swarm.stop()


class OneThread(StepCompute):
    """As on a real machine, a call waits for the micro-batch in progress."""

    def __init__(self, step_s: float, call_s: float, *, room: Room | None = None) -> None:
        super().__init__(step_s, call_s, room=room)
        self._thread = asyncio.Lock()

    async def wait_for_thread(self) -> None:
        await self.run(int)

    async def let_others_run(self) -> None:
        await asyncio.sleep(0.001)
        while self._thread.locked():  # noqa: ASYNC110
            await asyncio.sleep(0.003)

    async def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        async with self._thread:
            return await super().run(function, *args, **kwargs)

    async def timed(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        async with self._thread:
            return await super().timed(function, *args, **kwargs)


@pytest.mark.parametrize(("num_slices", "micro_batch_s"), [(1, 4.3), (3, 10.3)])
@virtual
async def test_a_peer_whose_micro_batches_outlast_a_round_still_averages(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_slices: int, micro_batch_s: float
) -> None:
    monkeypatch.setattr(
        "tests.node.virtual_swarm.StepCompute",
        lambda step_s, call_s, room: (OneThread if step_s == micro_batch_s else StepCompute)(step_s, call_s, room=room),
    )
    swarm = short_rounds(run, tmp_path, num_slices=num_slices)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, *"abc", step_s=3.0, call_s=0.01)
        swarm.start(tasks, "laptop", step_s=micro_batch_s, call_s=0.01)
        await swarm.until("laptop", "step")
        await asyncio.sleep(120.0)
        swarm.stop()
    assert len(rounds_with_partner(swarm, "laptop")) >= 120.0 / (2 * micro_batch_s)
    assert len(swarm.events("laptop", "step")) >= 120.0 // micro_batch_s - 1
    assert not swarm.events("laptop", "connection_slow")
    assert swarm.peers["laptop"].progress.useful_round_s > micro_batch_s / 2
    with_laptop = [
        event["outcome"]
        for name in "abc"
        for event in swarm.events(name, "exchange")
        if event["partner_name"] == "laptop"
    ]
    assert with_laptop.count("timeout") < len(with_laptop) / 4


@pytest.mark.parametrize(("a_s", "b_s"), [(1.3, 1.7), (2.9, 2.6), (12.0, 12.0), (7.0, 11.0)])
@virtual
async def test_two_slow_peers_average_nearly_as_often_as_they_can(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, a_s: float, b_s: float
) -> None:
    monkeypatch.setattr("tests.node.virtual_swarm.StepCompute", OneThread)
    swarm = short_rounds(run, tmp_path)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=a_s, call_s=0.01)
        await asyncio.sleep(7.0)
        swarm.start(tasks, "b", step_s=b_s, call_s=0.01)
        await asyncio.sleep(120.0)
        swarm.stop()
    assert len(rounds_with_partner(swarm, "b")) >= 0.9 * 120.0 / (3.0 + b_s)
    assert len(swarm.events("b", "step")) >= 0.95 * 120.0 // b_s
    assert not any(peer.progress.exchanges_failed for peer in swarm.peers.values())


@virtual
async def test_a_peer_that_skips_rounds_still_publishes_its_snapshots(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.node.virtual_swarm.StepCompute", OneThread)
    swarm = short_rounds(run, tmp_path)
    interval_s = swarm.signed.manifest.sync.snapshot_interval_s
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=13.0, call_s=0.01)
        await asyncio.sleep(2 * interval_s + 40.0)
        swarm.stop()
    assert [3.0 * (event["round"] + 1) / interval_s for event in swarm.events("a", "snapshot_published")] == [1, 2]


@virtual
async def test_the_first_snapshot_goes_only_to_the_bootstrap_node(run: Run, tmp_path: Path) -> None:
    swarm = short_rounds(run, tmp_path)
    async with swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", step_s=3.0)
        await asyncio.sleep(40.0)
        swarm.stop()
    assert swarm.controls().file.read().approved is not None
    assert not any(swarm.events(name, "snapshot_kept") for name in "ab")
