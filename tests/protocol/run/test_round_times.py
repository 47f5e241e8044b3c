"""Rounds and seconds, when the length of a round changes."""

import pytest

from protocol.run.manifest import SyncSpec
from protocol.run.round_times import MAX_PACE_CHANGES, PaceChange, RoundTimes, with_change

SYNC = SyncSpec(first_round_s=30.0, min_round_s=5.0)


def times_of(*changes: tuple[int, float]) -> RoundTimes:
    return RoundTimes(SYNC, [PaceChange(from_round=round, round_s=round_s) for round, round_s in changes])


@pytest.mark.parametrize(("position", "seconds"), [(0.5, 15.0), (4.0, 120.0), (5.5, 135.0), (11.0, 300.0)])
def test_a_change_moves_only_later_rounds(position: float, seconds: float) -> None:
    times = times_of((4, 10.0), (10, 120.0))
    assert (times.elapsed_s(position), times.position(seconds)) == (seconds, position)


def test_no_signed_change_makes_rounds_shorter_than_volunteers_were_told() -> None:
    assert times_of((0, 1.0)).elapsed_s(10) == 50.0
    assert RoundTimes(SyncSpec(), [PaceChange(from_round=3, round_s=1.0)]).length_s(5) == 60.0


@pytest.mark.parametrize("round_s", [5.1, 7.0, 60.0, 100.0])
def test_the_length_of_a_run_and_its_snapshots_follow_time(round_s: float) -> None:
    times = times_of((3, round_s))
    num_rounds = times.num_rounds_until(2400)
    assert 2400.0 <= times.elapsed_s(num_rounds) < 2400.0 + round_s
    assert sum(times.is_due(round, every_s=240.0) for round in range(num_rounds)) == 10


def test_any_number_of_changes_fits_into_the_record_and_keeps_the_present_time() -> None:
    requested = [PaceChange(from_round=number**2, round_s=5.0 + number % 7) for number in range(200)]
    kept: list[PaceChange] = []
    for change in requested:
        kept = with_change(kept, change)
    assert len(kept) == MAX_PACE_CHANGES
    assert RoundTimes(SYNC, kept).elapsed_s(50_000) == pytest.approx(
        RoundTimes(SYNC, requested).elapsed_s(50_000), abs=1e-6
    )


@pytest.mark.parametrize(("round_s", "expected"), [(7.0, 18), (60.0, 2), (240.0, 2)])
def test_a_tolerance_has_more_short_rounds_but_not_fewer_long_ones(round_s: float, expected: int) -> None:
    assert times_of((3, round_s)).num_rounds_in(120.0) == expected
