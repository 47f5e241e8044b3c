"""Which round it is for a peer, and what is due. Rounds last 100 seconds here, and the run has 50."""

from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from node.rounds.timetable import MAX_REPORTED_ROUNDS, Timetable
from protocol.run.manifest import SyncSpec
from protocol.run.round_times import RoundTimes


def started(position: float, *, round: int = 0, num_slices: int = 1) -> tuple[Timetable, Mock]:
    """The timetable of a peer with weights of `round`, and its run. Set `run.clock.position` to let time pass."""
    run = Mock(is_end_agreed=False, has_finished_model=False, is_over=lambda round: round >= 50)
    run.facts = Mock(total_rounds=50, times=RoundTimes(SyncSpec(planned_round_s=100.0)))
    run.clock = Mock(position=position, left_s=lambda round: 100.0 * (round + 1 - run.clock.position))
    plan = Mock(num_slices=num_slices, exchange_rounds=num_slices)
    with patch("node.rounds.timetable.exchange_plan", return_value=plan):
        timetable = Timetable(run, SimpleNamespace(round=round))
    timetable.start()
    return timetable, run


@pytest.mark.parametrize(("position", "round"), [(7.5, 7), (20.5, 20), (90.0, 50), (6.5, 7), (2.5, 3)])
def test_a_peer_joins_the_swarms_round_and_is_at_most_one_ahead(position: float, round: int) -> None:
    timetable, _ = started(position, round=7)
    timetable.follow_swarm()
    assert timetable.round == round


@pytest.mark.parametrize(("packing_s", "left_s"), [(5.0, 50.0), (27.5, 30.0), (500.0, 0.0)])
def test_a_slow_peer_packs_early_unless_an_exchange_blocks_it(packing_s: float, left_s: float) -> None:
    timetable, _ = started(7.5)
    timetable.count_packing(packing_s)
    assert timetable.until_packing_s(is_blocked=False) == left_s
    assert timetable.until_packing_s(is_blocked=True) == 50.0


@pytest.mark.parametrize(("position", "round"), [(7.1, 7), (8.1, 7), (8.2, 8), (12.5, 12), (70.0, 49)])
def test_a_late_peer_packs_for_the_first_round_that_it_can_still_reach(position: float, round: int) -> None:
    timetable, run = started(7.0)
    run.clock.position = position
    assert timetable.round_to_pack() == round


def test_an_exchange_may_last_a_few_rounds() -> None:
    timetable, _ = started(7.0, num_slices=3)
    assert [round for round in range(20) if not timetable.blocks(7, packing=round)] == [8, 9]


@pytest.mark.parametrize(("num_slices", "position", "round"), [(1, 9.5, 9), (3, 9.5, 7), (1, 49.5, 7)])
def test_only_a_single_slice_is_offered_for_a_later_round(num_slices: int, position: float, round: int) -> None:
    timetable, run = started(7.0, num_slices=num_slices)
    run.clock.position = position
    assert timetable.offer(7) == round
    assert timetable.round == round + 1


def test_an_update_waits_for_the_end_of_its_round_unless_the_swarm_goes_back() -> None:
    timetable, run = started(7.5)
    assert timetable.until_exchange_s(timetable.offer(7)) == 50.0
    run.clock.position = 8.1
    assert timetable.until_exchange_s(7) == 0.0
    run.clock.position = 2.0
    assert timetable.follow_swarm()
    assert timetable.until_exchange_s(7) is None


def test_an_agreed_end_makes_the_last_round_due_at_once() -> None:
    timetable, run = started(47.5)
    timetable.offer(47)
    run.is_end_agreed = True
    assert timetable.until_exchange_s(47) is None
    assert timetable.until_packing_s(is_blocked=True) == 0.0
    assert timetable.round_to_pack() == 49
    assert timetable.until_exchange_s(timetable.offer(49)) == 0.0


def test_a_round_without_an_update_is_missed_unless_it_is_the_last() -> None:
    timetable, run = started(47.5)
    timetable.offer(47)
    run.clock.position = 49.1
    assert timetable.next_deadline() == pytest.approx((48, 5.0))
    assert not timetable.is_missed(48)
    run.clock.position = 60.0
    assert [timetable.is_missed(round) for round in (47, 48, 49)] == [False, True, False]


def test_skipped_rounds_are_made_up_for_once() -> None:
    timetable, _ = started(7.0)
    assert [list(timetable.finish(round)) for round in (7, 10, 3, 4)] == [[7], [8, 9, 10], [3], [4]]
    assert len(timetable.finish(49)) == MAX_REPORTED_ROUNDS


def test_only_a_move_of_the_clock_is_news() -> None:
    timetable, run = started(7.0)
    assert not timetable.follow_swarm()
    run.clock.follow = lambda trainers: setattr(run.clock, "position", 7.5)
    assert timetable.follow_swarm()
