"""Rounds are slots of time: peers agree on the current round, and the network does not delay training."""

import asyncio
from pathlib import Path

import pytest

from averaging.clock import RoundClock
from model.data.shards import RoundBatches
from node.training.batches import ShardSource
from node.training.rounds import RoundLoop
from protocol.directory import PeerRecord
from protocol.identity import PeerId
from protocol.simulated.network import LinkSpec
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import identity, record, virtual

ROUND_S = 60.0
NOW_S = 1.8e9


def clock(own_error_s: float = 0.0, *, has_end: bool = True) -> RoundClock:
    """The round clock of a machine whose system clock is wrong by `own_error_s`."""
    return RoundClock(round_s=ROUND_S, has_end=has_end, unix_time=lambda: NOW_S + own_error_s)


def trainers(*started_ago_s: float, sequence: int = 1) -> dict[PeerId, PeerRecord]:
    """Records of peers, which say that round 0 began so many seconds ago."""
    found = {}
    for number, ago_s in enumerate(started_ago_s):
        fields = {"round": max(0, int(ago_s // ROUND_S)), "run_started_at_s": NOW_S - ago_s, "sequence": sequence}
        found[identity(number).peer_id] = record(identity(number), sent_at_s=NOW_S, **fields)
    return found


def test_the_time_of_a_peer_that_has_just_been_suspended_is_ignored() -> None:
    woken = record(identity(0), round=5, run_started_at_s=NOW_S - 12 * 3600.0, sent_at_s=NOW_S)
    own = clock()
    own.start(5, {identity(0).peer_id: woken}, is_online=True)
    assert own.position == 5.0


def test_the_first_peer_decides_when_the_rounds_begin() -> None:
    own = clock()
    own.start(7, {}, is_online=True)
    assert own.position == 7.0
    assert own.left_s(7) == ROUND_S


@pytest.mark.parametrize("own_error_s", [0.0, 3600.0, -3600.0])
def test_a_joiner_finds_the_current_round_even_if_its_system_clock_is_wrong(own_error_s: float) -> None:
    own = clock(own_error_s)
    own.follow(trainers(330.0, 331.0, 329.0))
    assert own.position == pytest.approx(5.5, abs=0.1)


def test_a_minority_of_peers_cannot_change_the_current_round() -> None:
    own = clock()
    own.follow(trainers(330.0, 330.0, 330.0))
    own.follow(trainers(330.0, 330.0, 330.0, 1e6, 1e6, sequence=2))
    assert own.position == pytest.approx(5.5)


@pytest.mark.parametrize(("has_end", "expected"), [(True, 2.0), (False, 100.0)])
def test_a_single_other_peer_can_change_the_round_only_in_runs_without_end(has_end: bool, expected: float) -> None:
    own = clock(has_end=has_end)
    own.start(2, {}, is_online=True)
    own.follow(trainers(100 * ROUND_S))
    assert own.position == expected


@pytest.mark.parametrize("theirs", [2.0, 100.0])
def test_a_peer_that_started_without_a_network_takes_over_the_time_of_the_others(theirs: float) -> None:
    own = clock()
    own.start(50, {}, is_online=False)
    own.follow(trainers(theirs * ROUND_S))
    own.follow(trainers(theirs * ROUND_S, sequence=2))
    assert own.position == theirs
    own.follow(trainers(500 * ROUND_S, sequence=3))
    assert own.position == theirs, "from now on, a single other peer cannot change it"


def test_peers_with_slightly_different_start_times_agree_on_their_median() -> None:
    starts = (300.0, 310.0, 320.0)
    positions = set()
    for number, ago_s in enumerate(starts):
        own = clock()
        own.follow(trainers(ago_s))
        others = trainers(*starts, sequence=2)
        del others[identity(number).peer_id]
        own.follow(others)
        positions.add(own.position)
    assert positions == {310.0 / ROUND_S}


def test_a_fast_peer_uses_several_shards_in_a_round(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened, fetched, real = [], [], ShardSource.batches

    async def batches(self: ShardSource, round: int, part: int) -> RoundBatches:
        opened.append((round, part))
        found = await real(self, round, part)
        found.cursor = found.num_sequences - 8  # enough for two steps
        return found

    async def prefetch(_self: ShardSource, round: int, part: int = 0) -> None:
        fetched.append((round, part))

    monkeypatch.setattr(ShardSource, "batches", batches)
    monkeypatch.setattr(ShardSource, "prefetch", prefetch)
    swarm = VirtualSwarm(changed(run, sync__round_s=5.5, sync__total_rounds=2), tmp_path)
    swarm.train("a")
    assert opened == [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)]
    assert {*opened} <= {(0, 0), *fetched}


def test_a_slow_machine_measures_the_held_out_loss_only_after_some_rounds(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=10.0, sync__total_rounds=10), tmp_path)
    swarm.train("a", call_s=0.5)
    assert [event["round"] for event in swarm.events("a", "validation")] == [0, 4, 8, 10]


# ---- training does not wait for the network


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
    assert warning["mbit_per_s"] == pytest.approx(8e-6 * payload_bytes / 3.0, abs=0.01)
    tried = [fields["round"] for fields in swarm.events("a", "exchange") if fields["outcome"] == "timeout"]
    assert len([round for round in tried if 8 <= round < 30]) <= 3


def test_one_round_with_many_timeouts_does_not_pause_the_exchanges(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__partners="all", sync__round_s=10.0, sync__total_rounds=0), tmp_path)
    monkeypatch.setattr("averaging.averager.write_bulk", lambda stream, payload: asyncio.Event().wait())
    swarm.train(*"abcdef", max_rounds=1)
    assert [fields["outcome"] for fields in swarm.events("a", "exchange")] == ["timeout"] * 5
    assert not swarm.events("a", "connection_slow")


@virtual
async def test_a_peer_can_leave_while_it_waits_for_data(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(_self: ShardSource, _round: int, _part: int) -> RoundBatches:
        await asyncio.sleep(1e9)
        raise AssertionError

    monkeypatch.setattr(ShardSource, "batches", never)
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
    """This happens in Python 3.11 if a task group in the exchange fails at the same moment."""

    async def losing(*_: object) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            monkeypatch.undo()  # the next exchange is a normal one

    monkeypatch.setattr(RoundLoop, "_average", losing)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    living = asyncio.create_task(swarm.live("a"))
    await swarm.until("a", "step", round=1)
    await asyncio.sleep(30)  # round 1 is over, and the peer waits for the exchange of round 0
    swarm.peers["a"].stop()
    await asyncio.wait([living], timeout=5.0)
    assert living.done()
