"""Rounds are slots of time: peers agree on the current round."""

from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from node.swarm.round_clock import RoundClock
from protocol.helpers.steady_clock import SteadyClock
from protocol.identity import PeerId
from protocol.run.control import Control
from protocol.run.invitations import Ticket
from protocol.run.manifest import SyncSpec
from protocol.run.records import TrainerRecord
from protocol.run.round_times import RoundTimes
from protocol.run.run_facts import RunFacts
from protocol.wire.slots import Member
from tests.protocol.samples import RUN, identity, manifest, record, ticket

ROUND_S = 60.0
NOW_S = 1.8e9


class SleepingClock(SteadyClock):
    """Its time passes only in sleep."""

    def __init__(self, sleeps_s: Sequence[float]) -> None:
        self._sleeps_s = sleeps_s

    def now_s(self) -> float:
        return NOW_S + self.slept_s

    @property
    def slept_s(self) -> float:
        return sum(self._sleeps_s)


def clock(
    *, has_end: bool = True, signed_ago_s: float | None = None, sleeps_s: Sequence[float] = (), is_trusted: bool = True
) -> RoundClock:
    """A round clock with the same invitation as the `trainers`. Append to `sleeps_s` to let its machine sleep."""
    facts = RunFacts(manifest())
    facts.times = RoundTimes(SyncSpec(planned_round_s=ROUND_S))
    facts.control = Control(run=RUN, started_at_s=None if signed_ago_s is None else NOW_S - signed_ago_s)
    facts.manifest = Mock(sync=Mock(has_end=has_end))
    return RoundClock(
        facts,
        clock=SleepingClock(sleeps_s),
        own=Member(invitation=ticket("friends").invitation.key, is_trusted=is_trusted),
    )


def trainers(*started_ago_s: float, sequence: int = 1) -> dict[PeerId, TrainerRecord]:
    """Records of peers, which say that round 0 began so many seconds ago."""
    found = {}
    for number, ago_s in enumerate(started_ago_s):
        fields = {"round": max(0, int(ago_s // ROUND_S)), "run_started_at_s": NOW_S - ago_s, "sequence": sequence}
        found[identity(number).peer_id] = record(identity(number), sent_at_s=NOW_S, **fields)
    return found


def later(records: dict[PeerId, TrainerRecord], seconds: float) -> dict[PeerId, TrainerRecord]:
    return {
        peer: peer_record.model_copy(update={"sent_at_s": NOW_S + seconds}) for peer, peer_record in records.items()
    }


@pytest.mark.parametrize("is_trusted", [True, False])
def test_a_returning_peer_skips_nothing_for_an_old_record_or_the_signed_time(is_trusted: bool) -> None:
    own = clock(signed_ago_s=7 * ROUND_S, is_trusted=is_trusted)
    killed = later(trainers(7 * ROUND_S), -2 * ROUND_S)
    own.start(5, killed, is_online=True)
    own.follow(killed)
    assert own.position == 5.0


@pytest.mark.parametrize(("their_round", "expected"), [(5, 5.0), (8, 8.0), (15, 15.0), (100, 15.0)])
def test_a_woken_peer_skips_only_those_rounds_of_its_sleep_in_which_another_has_trained(
    their_round: int, expected: float
) -> None:
    sleeps_s: list[float] = []
    own = clock(sleeps_s=sleeps_s)
    before = trainers(5 * ROUND_S)
    own.start(5, before, is_online=True)
    sleeps_s.append(10 * ROUND_S)
    own.follow(before)
    assert own.position == 5.0
    for _ in range(2):
        own.follow(later(trainers((their_round - 10) * ROUND_S), 10 * ROUND_S))
    assert own.position == expected


def test_the_first_peer_decides_when_the_rounds_begin() -> None:
    own = clock()
    own.start(7, {}, is_online=True)
    assert own.position == 7.0
    assert own.left_s(7) == ROUND_S


def test_a_joiner_finds_the_current_round() -> None:
    own = clock()
    own.start(0, trainers(330.0, 331.0, 329.0), is_online=True)
    assert own.position == pytest.approx(5.5)


def test_a_minority_of_peers_cannot_change_the_current_round() -> None:
    own = clock()
    own.start(0, trainers(330.0, 330.0, 330.0), is_online=True)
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


def with_invitation(
    records: dict[PeerId, TrainerRecord], invited: Ticket, *numbers: int
) -> dict[PeerId, TrainerRecord]:
    """The records, in which the peers with these numbers have another invitation."""
    peers = [identity(number).peer_id for number in numbers]
    return records | {peer: records[peer].model_copy(update={"certificate": invited.certify(peer)}) for peer in peers}


def test_many_peers_of_one_invitation_count_as_one() -> None:
    own = clock()
    records = with_invitation(trainers(330.0, 330.0, *[1e6] * 5), ticket("one more"), 0)
    own.start(0, with_invitation(records, ticket("many"), *range(2, 7)), is_online=True)
    assert own.position == pytest.approx(5.5)


@pytest.mark.parametrize("has_end", [True, False])
def test_public_peers_cannot_change_the_current_round(has_end: bool) -> None:
    own = clock(has_end=has_end)
    strangers = with_invitation(trainers(*[1e6] * 5), ticket("anyone", kind="public"), *range(5))
    own.start(2, strangers, is_online=True)
    own.follow(strangers)
    assert own.position == 2.0


def test_no_peer_counts_from_an_earlier_time_than_the_control_record() -> None:
    own = clock(has_end=False, signed_ago_s=330.0)
    own.start(0, {}, is_online=True)
    own.follow(trainers(1e6, 1e6, 1e6))
    assert own.position == pytest.approx(5.5)


def test_peers_with_slightly_different_start_times_agree_on_their_median() -> None:
    starts = (300.0, 310.0, 320.0)
    positions = set()
    for number, ago_s in enumerate(starts):
        own = clock()
        own.start(0, trainers(ago_s), is_online=True)
        others = trainers(*starts, sequence=2)
        del others[identity(number).peer_id]
        own.follow(others)
        positions.add(own.position)
    assert positions == {310.0 / ROUND_S}


def test_not_even_all_trusted_peers_can_move_the_clock_far_into_the_future() -> None:
    own = clock()
    own.start(2, {}, is_online=True)
    future = {
        peer: r.model_copy(update={"sent_at_s": 9e10, "run_started_at_s": 0.0})
        for peer, r in trainers(0.0, 0.0, 0.0).items()
    }
    own.follow(future)
    assert own.position == 2.0
