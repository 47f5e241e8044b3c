"""Properties of the scaling law that hold for any fitted constant."""

import pytest

from averaging.scaling_law import average_fraction, drifting_size, length_factor, speedup


@pytest.mark.parametrize("num_averages", [0.0, 3.0, 100.0, 1e20])
def test_the_law_is_exact_for_one_peer(num_averages: float) -> None:
    assert speedup([7.0], num_averages=num_averages) == length_factor(1, num_averages=num_averages) == 1.0


def test_the_speed_up_is_one_without_averages_and_linear_with_very_many() -> None:
    assert speedup([1.0] * 32, num_averages=0) == 1.0
    assert speedup([1.0] * 32, num_averages=1e12) == pytest.approx(32)


@pytest.mark.parametrize("lone_averages", [1.0, 1000.0, 1e6])
def test_a_grown_run_is_worth_that_of_one_peer_and_more_peers_finish_it_faster(lone_averages: float) -> None:
    durations = []
    for num_peers in (1, 2, 8, 32, 512):
        duration = length_factor(num_peers, num_averages=lone_averages / num_peers) / num_peers
        assert duration * speedup([1.0] * num_peers, num_averages=duration * lone_averages) == pytest.approx(1.0)
        durations.append(duration)
    assert durations == sorted(durations, reverse=True)


def test_slow_peers_lower_the_speed_up_only_in_a_short_run() -> None:
    pair, crowd = [1.0] * 2, [1.0] * 2 + [1 / 8] * 16
    assert speedup(crowd, num_averages=30) < speedup(pair, num_averages=30)
    assert speedup(crowd, num_averages=3000) > speedup(pair, num_averages=3000)


def test_a_nearly_idle_peer_changes_nearly_nothing() -> None:
    assert drifting_size([1.0, 1.0, 1e-8]) == pytest.approx(2.0, abs=1e-3)


@pytest.mark.parametrize(
    ("num_exchanges", "num_peers", "fraction"), [(1, 2, 1.0), (1, 3, 0.5), (4, 8, 1.0), (0, 8, 0.0)]
)
def test_an_average_needs_two_partners_unless_there_is_only_one(
    num_exchanges: int, num_peers: int, fraction: float
) -> None:
    assert average_fraction(num_exchanges, num_peers=num_peers) == fraction
