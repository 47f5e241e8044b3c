"""Peers stand by only if the run is too short for them, and the choice is stable."""

import random
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from averaging.standby import MIN_TRAINERS, FixedLength, choose_standby, length_for_all
from protocol.identity import PeerId

CROWD = [1.0] * 2 + [1 / 4] * 8 + [1 / 8] * 8
SHORT = FixedLength(total_tokens=0, total_s=55.0, period_s=1.0)
"""The row `crowd` of the benchmark `methods`. At three times this length, its slow peers were measured to help."""


def named(speeds: list[float]) -> dict[PeerId, float]:
    return {PeerId(f"{number:02}"): speed for number, speed in enumerate(speeds)}


def choose(
    speeds: list[float], length: FixedLength = SHORT, *, last: Collection[PeerId] = (), needed: Collection[PeerId] = ()
) -> set[PeerId]:
    return choose_standby(named(speeds), standing_by=last, needed=needed, length=length)


def test_the_slowest_peers_stand_by_until_the_run_is_long_enough() -> None:
    chosen = choose(CROWD)
    assert set(list(named(CROWD))[10:]) <= chosen
    assert chosen.isdisjoint(list(named(CROWD))[:2])
    assert not choose(CROWD, SHORT.longer(3))
    assert not choose(CROWD, SHORT.longer(5), last=chosen)
    assert not choose(CROWD, length_for_all(named(CROWD), standing_by=chosen, length=SHORT), last=chosen)


def test_slow_peers_return_when_the_fast_ones_leave() -> None:
    assert not choose(CROWD[2:10], last=list(named(CROWD)))


@pytest.mark.parametrize(
    "speeds", [[1.0] * 64, [1.0, 0.001], CROWD[:6], []], ids=["equal", "pair", "small harm", "none"]
)
def test_all_peers_train_unless_leaving_out_slow_ones_clearly_helps(speeds: list[float]) -> None:
    assert not choose(speeds)


def test_a_length_in_tokens_gives_a_smaller_swarm_more_averages() -> None:
    speeds = CROWD[:10]
    assert not choose(speeds, FixedLength(total_tokens=0, total_s=52.0, period_s=1.0))
    assert choose(speeds, FixedLength(total_tokens=52.0 * sum(speeds), total_s=0, period_s=1.0))


@pytest.mark.parametrize("total_s", [30.0, 60.0, 75.0, 90.0, 120.0])
@pytest.mark.parametrize("slow", [1 / 3, 1 / 5])
def test_noisy_speeds_never_bring_peers_back_and_forth(total_s: float, slow: float) -> None:
    dice = random.Random(0)
    chosen: set[PeerId] = set()
    sizes = []
    for _ in range(200):
        speeds = [speed * dice.uniform(0.95, 1.05) for speed in [1.0] * 2 + [slow] * 16]
        chosen = choose(speeds, FixedLength(total_tokens=0, total_s=total_s, period_s=1.0), last=chosen)
        sizes.append(len(chosen))
    assert len(set(sizes) - {0}) <= 1
    assert sizes == sorted(sizes)


CAPPED = FixedLength(total_tokens=1333.0, total_s=0, period_s=1.0, lone_tokens=1000.0)
"""A default of three epochs, which may grow to four."""


def test_a_default_length_keeps_as_many_equal_peers_as_its_limit_allows() -> None:
    assert not choose([1.0] * 5, CAPPED)
    chosen = choose([1.0] * 40, CAPPED)
    num_trainers = 40 - len(chosen)
    assert CAPPED.needed_tokens([1.0] * num_trainers) <= 1.03 * CAPPED.total_tokens
    assert CAPPED.needed_tokens([1.0] * 2 * num_trainers) > 1.15 * CAPPED.total_tokens
    assert not choose([1.0] * 40, length_for_all(named([1.0] * 40), standing_by=chosen, length=CAPPED), last=chosen)


def test_a_default_length_keeps_the_fastest_peers_and_takes_back_others_when_they_leave() -> None:
    speeds = [1.0] * 4 + [0.6] * 30
    chosen = choose(speeds, CAPPED)
    assert chosen
    assert chosen.isdisjoint(list(named(speeds))[:4])
    remaining = dict.fromkeys(chosen, 0.6)
    assert len(chosen - choose_standby(remaining, standing_by=chosen, needed=(), length=CAPPED)) >= 4


def test_noisy_speeds_do_not_exchange_the_equal_peers_of_a_default_length() -> None:
    dice = random.Random(0)
    chosen = choose([1.0] * 40, CAPPED)
    for _ in range(200):
        last = chosen
        chosen = choose([dice.uniform(0.9, 1.1) for _ in range(40)], CAPPED, last=last)
        assert chosen <= last
    assert len(chosen) > 25


@given(st.lists(st.floats(1e-6, 1e12), min_size=1, max_size=30), st.floats(1e-3, 1e9), st.data())
def test_a_choice_keeps_the_needed_peers_and_holds_when_it_is_repeated(
    speeds: list[float], total_s: float, data: st.DataObject
) -> None:
    needed = data.draw(st.sets(st.sampled_from(list(named(speeds))), max_size=2))
    length = data.draw(st.sampled_from([FixedLength(total_tokens=0, total_s=total_s, period_s=1.0), CAPPED]))
    chosen = choose(speeds, length, needed=needed)
    assert chosen.isdisjoint(needed)
    assert not chosen or len(speeds) - len(chosen) >= MIN_TRAINERS
    assert choose(speeds, length, last=chosen, needed=needed) == chosen
