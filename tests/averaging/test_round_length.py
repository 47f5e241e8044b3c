"""The length of a round follows the payload, the run's length, and the trusted peers that do most of the training."""

from typing import Any

import pytest
import torch

from averaging.pace import target_round_s
from averaging.rule.replica import Replica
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
    short_s = target_s(alone + peers(1, mbit=100, run=SMALL, speed=0.0), run=SMALL)
    assert short_s < 10.0
    assert target_round_s(SMALL, alone, run_s=3600.0, has_public_peers=True) == short_s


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


def test_the_outer_momentum_moves_the_weights_about_as_far_at_any_pace() -> None:
    def moved(pace: int) -> float:
        replica = Replica(torch.zeros(256))
        replica.swarm_size.value = 8.0
        replica.pace = pace
        for round in range(10 * pace):
            replica.theta += 1.0 / pace
            replica.end_round(round)
        return float(replica.theta.mean())

    assert moved(1) > 15.0
    assert moved(5) == pytest.approx(moved(1), rel=0.06)
