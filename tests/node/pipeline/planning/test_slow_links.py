"""Complete machines measure their links, and place the stages accordingly. All in virtual time."""

import asyncio
import itertools
import statistics
from pathlib import Path

import pytest

from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.stories import key_of, story, swarm_of
from tests.node.runs import Run, changed, tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import virtual
from tests.protocol.uplinks import SharedUplinks
from tests.waiting import eventually

pytestmark = pytest.mark.slow

ROOM_BY_RATE = {50e3: 4, 25e3: 2, 10e3: 2}
"""The bytes per second of each machine's uplink, and the number of stages that fit."""
FAST = {"step_s": 0.01, "call_s": 0.001}


@pytest.fixture(scope="module")
def skipping(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The last two of seven stages may be skipped."""
    return tiny_run(
        tmp_path_factory.mktemp("skipping"),
        model__num_layers=7,
        pipeline__stages=7,
        pipeline__codec="bf16",
        pipeline__microbatches=6,
        pipeline__microbatch_sequences=8,
    )


def swarm_with(run: Run, folder: Path, rates: dict[str, float]) -> VirtualSwarm:
    swarm = swarm_of(run, folder, sync__snapshot_interval_s=3600.0, sync__round_s=60.0)
    names = {key_of(name).peer_id: name for name in rates}
    swarm.network = SharedUplinks(lambda peer: rates[names[peer]], latency_s=0.01, burst_s=0.1)
    swarm.rooms = {name: Room(ROOM_BY_RATE[rate]) for name, rate in rates.items()}
    return swarm


def iterations_s(swarm: VirtualSwarm) -> list[float]:
    return [event["seconds"] for name in swarm.peers for event in swarm.events(name, "iteration") if event["returned"]]


async def join_and_time(run: Run, folder: Path, rates: tuple[float, ...]) -> float:
    swarm = swarm_with(run, folder, dict(zip("abc", rates, strict=True)))
    async with story() as tasks:
        for name in "abc":
            swarm.start(tasks, name, **FAST)
            await asyncio.sleep(10.0)
        await eventually(lambda: len(iterations_s(swarm)) == 5)
        assert any(swarm.events(name, "stages_skipped") for name in "abc") == bool(run[0].manifest.pipeline.skip_ratio)
        seconds = statistics.median(iterations_s(swarm))  # an evaluation shares the uplinks with up to two of them
        swarm.stop()
    return seconds


@pytest.fixture(scope="module")
def unskipped_s(skipping: Run, tmp_path_factory: pytest.TempPathFactory) -> float:
    run = changed(skipping, pipeline__skip_ratio=0.0)
    return run_virtual(join_and_time(run, tmp_path_factory.mktemp("unskipped"), (*ROOM_BY_RATE,)))


@pytest.mark.parametrize("rates", [*itertools.permutations(ROOM_BY_RATE)])
def test_skipping_saves_time_in_every_order_of_joining(
    skipping: Run, unskipped_s: float, tmp_path: Path, rates: tuple[float, ...]
) -> None:
    seconds = run_virtual(join_and_time(skipping, tmp_path, rates))
    assert seconds < 0.65 * unskipped_s


@virtual
async def test_full_machines_swap_their_stages_when_their_links_change(
    skipping: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.pipeline.passes.links.MAX_PROBES", 1)
    monkeypatch.setattr("node.pipeline.passes.links.NUM_FIRST_PROBES", 1)
    monkeypatch.setattr("node.pipeline.controller.MIN_LOST_S", 10.0)
    rates = dict.fromkeys("abcd", 50e3)
    swarm = swarm_with(changed(skipping, pipeline__stages=4), tmp_path, rates)
    swarm.rooms = dict.fromkeys(rates, Room(1))
    async with story() as tasks:
        swarm.start(tasks, *rates, **FAST)
        await eventually(lambda: iterations_s(swarm))
        (slow,) = (name for name in rates if swarm.peers[name].summary().stages == [1])
        rates[slow] = 10e3
        await eventually(
            lambda: any(event["tokens"] and event["stage"] > 1 for event in swarm.events(slow, "iteration"))
        )
        swarm.stop()
