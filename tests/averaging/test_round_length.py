"""The length of a round follows the payload, the run's length, and the trusted peers that do most of the training."""

from typing import Any

import pytest
import torch

from averaging.pace import target_round_s
from averaging.rule.replica import Replica
from averaging.scaling_law import efficiency
from bootstrap.creation.defaults import with_pace
from bootstrap.creation.new_run import planned_run
from node.data.traffic_estimate import daily_traffic
from protocol.run.manifest import Manifest
from protocol.run.records import TrainerRecord
from protocol.run.round_times import RoundTimes
from protocol.run.sizes import exchange_plan
from tests.protocol.samples import RUN, identity, record, ticket

LARGE = planned_run("300m")
SMALL = planned_run("10m")


def peers(
    number: int, *, mbit: float, run: Manifest = LARGE, speed: float = 1000.0, **fields: Any
) -> list[TrainerRecord]:
    return [
        record(identity(1), payload_s=exchange_plan(run).payload_bytes * 8e-6 / mbit, tokens_per_s=speed, **fields)
    ] * number


def target_s(records: list[TrainerRecord], *, run: Manifest = LARGE, run_s: float = 3600.0) -> float:
    found = target_round_s(run, records, run_s=run_s)
    assert found is not None
    return found


def test_rounds_follow_the_uplinks_but_never_cause_more_traffic_than_was_stated() -> None:
    at_home_s = target_s(peers(8, mbit=20))
    assert at_home_s < 45.0
    assert target_s(peers(8, mbit=100)) == pytest.approx(at_home_s / 5, rel=0.05)
    assert target_s(peers(8, mbit=5)) == pytest.approx(4 * at_home_s, rel=0.05)
    max_bytes = exchange_plan(LARGE).payload_bytes * 86_400 / target_s(peers(8, mbit=10_000))
    assert max_bytes == pytest.approx(daily_traffic(LARGE).per_partner_bytes)


def test_a_crowd_that_trains_little_does_not_slow_the_pace() -> None:
    assert target_s(peers(4, mbit=100) + peers(20, mbit=20, speed=30.0)) == target_s(peers(4, mbit=100))


def test_a_peer_on_a_slow_uplink_can_still_finish_an_exchange() -> None:
    (slow,) = peers(1, mbit=3, run=SMALL)
    assert slow.payload_s < target_s([*peers(7, mbit=100, run=SMALL), slow], run=SMALL) < 2 * slow.payload_s


@pytest.mark.parametrize("mbit", [0.01, 1e6])
def test_the_claims_of_public_peers_change_nothing(mbit: float) -> None:
    certificate = ticket("forum", kind="public", run=RUN).certify(identity(1).peer_id)
    public = peers(100, mbit=mbit, speed=1e12, certificate=certificate)
    assert target_s(peers(2, mbit=50) + public) == target_s(peers(2, mbit=50))
    assert target_round_s(LARGE, public, run_s=3600.0) is None


def test_a_peer_gets_short_rounds_only_if_it_can_have_a_partner() -> None:
    alone = peers(1, mbit=100, run=SMALL)
    assert target_s(alone, run=SMALL) == 60.0
    short_s = target_s(alone + peers(2, mbit=100, run=SMALL, speed=0.0), run=SMALL)
    assert short_s < 10.0
    assert target_round_s(SMALL, alone, run_s=3600.0, has_public_peers=True) == short_s


def test_two_peers_average_only_as_often_as_helps() -> None:
    pair, three = (target_s(peers(number, mbit=100, run=SMALL), run=SMALL) for number in (2, 3))
    assert efficiency(2, num_averages=3600.0 / pair) == pytest.approx(0.99, abs=0.001)
    assert three < pair / 5
    assert target_round_s(SMALL, peers(2, mbit=100, run=SMALL), run_s=3600.0, num_on_standby=1) == three


def test_peers_that_only_wait_get_long_rounds() -> None:
    assert target_s(peers(2, mbit=100, run=SMALL, speed=0.0, tokens=500), run=SMALL) == 60.0


def test_slow_steps_or_a_long_run_keep_rounds_at_a_minute() -> None:
    assert target_s(peers(8, mbit=100, useful_round_s=500.0)) == 60.0
    assert target_s(peers(8, mbit=100), run_s=30 * 86_400.0) == 60.0


def test_a_small_payload_starts_with_short_rounds_unless_the_run_is_long_or_the_organiser_has_chosen() -> None:
    assert RoundTimes(SMALL.sync).length_s(0) < 10.0
    week = with_pace(planned_run("10m", overrides={"sync.total_s": 7 * 86_400}), fixed=())
    assert RoundTimes(week.sync).length_s(0) == 60.0
    fixed = planned_run("10m", overrides={"sync.planned_round_s": 30.0}).sync
    assert (RoundTimes(fixed).length_s(0), fixed.pace_adapts) == (30.0, False)


def test_a_large_swarm_meets_one_partner_twice_as_often() -> None:
    assert target_s(peers(32, mbit=20)) == pytest.approx(target_s(peers(8, mbit=20)) / 2, abs=1.0)


def test_a_large_swarm_keeps_room_for_unverified_peers_and_for_the_partners_that_the_organiser_has_chosen() -> None:
    crowd = peers(32, mbit=20)
    two_partners_s = target_s(peers(8, mbit=20))
    assert target_round_s(LARGE, crowd, run_s=3600.0, has_public_peers=True) == two_partners_s
    assert target_s(crowd, run=planned_run("300m", overrides={"sync.partners": 2})) == two_partners_s


@pytest.mark.parametrize(
    ("round_trips_s", "has_public_peers", "round_s"),
    [
        pytest.param([0.0] * 3, False, 5.0, id="not measured"),
        pytest.param([0.001] * 3, False, 1.5, id="one room"),
        pytest.param([0.1] * 3, False, 2.5, id="one continent"),
        pytest.param([0.4] * 3, False, 10.0, id="all far"),
        pytest.param([0.001] * 7 + [2.0], False, 5.0, id="one far"),
        pytest.param([0.001] * 3, True, 5.0, id="public peers"),
    ],
)
def test_the_shortest_round_follows_the_latency(
    round_trips_s: list[float], has_public_peers: bool, round_s: float
) -> None:
    run = planned_run("1m")
    records = [peers(1, mbit=1000, run=run, round_trip_s=seconds)[0] for seconds in round_trips_s]
    assert target_round_s(run, records, run_s=600.0, has_public_peers=has_public_peers) == round_s


def test_diloco_has_time_to_find_all_its_partners() -> None:
    run = planned_run("1m", overrides={"sync.outer_optimizer": "diloco", "sync.total_s": 600})
    lengths_s = [target_s(peers(number, mbit=1000, run=run, round_trip_s=0.1), run=run) for number in (2, 8, 17)]
    assert lengths_s == [2.5, 8.8, 20.0]


def moved_with_momentum(*, num_steps: int, num_averages: int, pace: float = 1.0) -> float:
    """How far the weights move if all inner steps together move them by 1."""
    replica = Replica(torch.zeros(256))
    replica.swarm_size.value = 8.0
    replica.pace = pace
    for round in range(num_averages):
        for _ in range((round + 1) * num_steps // num_averages - round * num_steps // num_averages):
            replica.theta += 1.0 / num_steps
            replica.count_step(64)
        replica.end_round(round)
    return float(replica.theta.mean())


def test_the_outer_momentum_counts_averages_and_not_seconds() -> None:
    moved = moved_with_momentum(num_steps=80, num_averages=10)
    assert moved > 1.5
    assert moved_with_momentum(num_steps=160, num_averages=10, pace=12.0) == pytest.approx(moved, rel=0.01)


@pytest.mark.parametrize("num_averages", [40, 400])
def test_with_few_steps_between_averages_the_outer_momentum_counts_steps(num_averages: int) -> None:
    moved = moved_with_momentum(num_steps=80, num_averages=num_averages)
    assert moved == pytest.approx(moved_with_momentum(num_steps=80, num_averages=10), rel=0.06)
