"""The round loop: its evaluations, and exchanges that must not delay training."""

import asyncio
from pathlib import Path

import pytest

from node.data.batches import ShardSource
from node.rounds.loop import RoundLoop
from protocol.run.sizes import exchange_plan
from protocol.simulated.links import LinkSpec
from tests.bootstrap.stories import ROUND_S, key_of, public_ticket, story, swarm_of
from tests.node.peer.outcomes import steps_of, swarm_for
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import StepCompute, VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_a_slow_machine_measures_the_held_out_loss_only_after_some_rounds(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=10.0, sync__total_rounds=0), tmp_path)
    swarm.train("a", call_s=0.5, max_rounds=10)
    assert [event["round"] for event in swarm.events("a", "heldout_loss")] == [0, 4, 8]


def test_a_short_run_is_measured_after_each_fifth(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=10.0, sync__total_rounds=10), tmp_path)
    swarm.train("a", call_s=1.0, step_s=5.0)
    assert [event["round"] for event in swarm.events("a", "heldout_loss")] == [0, 2, 4, 6, 8]


def test_the_rests_of_a_duty_cycle_earn_no_measurements(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StepCompute, "duty", 0.1)
    swarm = VirtualSwarm(changed(run, sync__round_s=10.0, sync__total_rounds=10), tmp_path)
    swarm.train("a", call_s=1.0, step_s=5.0)
    assert [event["round"] for event in swarm.events("a", "heldout_loss")] == [0]


def test_training_goes_on_during_slow_exchanges(run: Run, tmp_path: Path) -> None:
    """Here an exchange takes most of a round."""
    swarm = VirtualSwarm(changed(run, sync__round_s=10.0, sync__total_rounds=5), tmp_path)
    payload_bytes = swarm.signed.manifest.model.num_parameters / 2
    swarm.network.default_link = LinkSpec(latency_s=0.3, bytes_per_s=payload_bytes / 4.0)
    swarm.train("a", "b")
    for name in ("a", "b"):
        assert swarm.summaries[name].exchanges_ok >= 3
        assert len(swarm.events(name, "step")) >= 45, "45 of 50 s"


def test_a_peer_with_a_slow_connection_says_so_and_exchanges_less_often(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=30), tmp_path)
    payload_bytes = swarm.signed.manifest.model.num_parameters / 2
    swarm.network.default_link = LinkSpec(latency_s=0.01, bytes_per_s=payload_bytes / 10.0)
    swarm.train("a", "b")
    (warning,) = swarm.events("a", "connection_slow")
    assert warning["mbit_per_s"] == pytest.approx(8e-6 * payload_bytes / (0.75 * 3.0), abs=0.01)
    tried = [fields["round"] for fields in swarm.events("a", "exchange") if fields["outcome"] == "timeout"]
    assert len([round for round in tried if 8 <= round < 30]) <= 3


def slow_uplink(swarm: VirtualSwarm, name: str) -> None:
    """This peer needs three rounds for one payload."""
    slow = LinkSpec(latency_s=0.01, bytes_per_s=exchange_plan(swarm.signed.manifest).payload_bytes / (3 * ROUND_S))
    swarm.network.link = lambda source, _: slow if source == key_of(name).peer_id else swarm.network.default_link


@pytest.mark.parametrize("is_trusted", [True, False])
@virtual
async def test_a_peer_that_cannot_average_says_so_once_and_takes_no_steps_until_it_can(
    run: Run, tmp_path: Path, is_trusted: bool
) -> None:
    swarm = swarm_of(run, tmp_path)
    slow_uplink(swarm, "a")
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=4.0, invited=None if is_trusted else public_ticket(swarm))
        swarm.start(tasks, "b", step_s=3.0)
        await swarm.until("a", "connection_slow")
        await asyncio.sleep(8 * ROUND_S)
        before = {name: steps_of(swarm, name) for name in "ab"}
        await asyncio.sleep(10 * ROUND_S)
        assert steps_of(swarm, "a") == before["a"]
        assert steps_of(swarm, "b") >= before["b"] + 18
        swarm.network.link = lambda source, target: swarm.network.default_link
        await swarm.until("a", "connection_recovered")
        await eventually(lambda: steps_of(swarm, "a") >= before["a"] + 5)
        swarm.stop()
    assert len(swarm.events("a", "connection_slow")) == 1


@pytest.mark.parametrize("step_s", [2.0, 3.0, 4.0])
@virtual
async def test_two_peers_that_cannot_average_still_finish_the_run(run: Run, tmp_path: Path, step_s: float) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=70)
    slow_uplink(swarm, "a")
    async with asyncio.timeout(1500.0), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=step_s)
        swarm.start(tasks, "b", step_s=3.0)
    leader = max("ab", key=lambda name: steps_of(swarm, name))
    assert swarm.summaries[leader].finished
    assert steps_of(swarm, leader) >= 0.95 * 70


def test_one_round_with_many_timeouts_does_not_pause_the_exchanges(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__partners="all", sync__round_s=10.0, sync__total_rounds=0), tmp_path)
    monkeypatch.setattr("averaging.transfer.write_bulk", lambda stream, payload: asyncio.Event().wait())
    swarm.train(*"abcdef", max_rounds=1)
    assert [fields["outcome"] for fields in swarm.events("a", "exchange")] == ["timeout"] * 5
    assert not swarm.events("a", "connection_slow")


@virtual
async def test_a_peer_can_leave_while_it_waits_for_data(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(_self: ShardSource, _num_sequences: int) -> None:
        await asyncio.sleep(1e9)
        raise AssertionError

    monkeypatch.setattr(ShardSource, "next", never)
    swarm = VirtualSwarm(run, tmp_path)
    async with asyncio.TaskGroup() as tasks:
        living = tasks.create_task(swarm.live("a"))
        await swarm.until("a", "training")
        await asyncio.sleep(100)
        asked_s = asyncio.get_running_loop().time()
        swarm.peers["a"].stop()
        await living
        assert asyncio.get_running_loop().time() - asked_s < 5.0


@virtual
async def test_a_peer_leaves_even_if_the_cancellation_of_its_exchange_is_lost(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This can happen if the exchange fails at the same moment."""

    async def losing(*_: object) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            monkeypatch.undo()  # the next exchange is a normal one

    monkeypatch.setattr(RoundLoop, "_synchronize", losing)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    living = asyncio.create_task(swarm.live("a"))
    await swarm.until("a", "step", round=1)
    await asyncio.sleep(30)  # round 1 is over, and the peer waits for the exchange of round 0
    swarm.peers["a"].stop()
    await asyncio.wait([living], timeout=5.0)
    assert living.done()
