"""Complete peers follow amendments of the pace and of the learning rate."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from averaging.config import PaceConfig
from bootstrap.amendments.amending import AmendOptions
from bootstrap.amendments.pace_setter import PaceSetter
from node.rounds.schedule import Schedule
from node.swarm.standby_setter import CONFIRMATION_S
from protocol.errors import UserError
from protocol.run.run_facts import RunFacts
from protocol.simulated.links import LinkSpec
from tests.bootstrap.stories import approved_round, story, swarm_of
from tests.node.runs import Run
from tests.node.status.samples import record
from tests.protocol.samples import manifest, virtual
from tests.waiting import eventually


@pytest.mark.slow
@virtual
async def test_the_bootstrap_node_shortens_the_rounds_and_the_run_lasts_as_long(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=8, sync__round_s=12.0, sync__min_round_s=3.3, sync__pace_adapts=True)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
    state = swarm.peers["a"].session.run.facts
    assert state.times.newest_s == 3.3
    assert state.times.elapsed_s(state.total_rounds) == pytest.approx(96.0, abs=3.3)
    averaged = {
        event["round"] for event in swarm.events("a", "exchange") if event["outcome"] in ("averaged", "clipped")
    }
    assert averaged >= set(range(state.total_rounds))
    assert approved_round(swarm) == state.total_rounds > 16
    assert all(summary.agreed for summary in swarm.summaries.values())


@pytest.mark.parametrize(("latency_s", "round_s"), [(0.001, 1.5), pytest.param(0.159, 8.0, marks=pytest.mark.slow)])
@virtual
async def test_rounds_follow_the_measured_latency_and_their_exchanges_succeed(
    run: Run, tmp_path: Path, latency_s: float, round_s: float
) -> None:
    pace: dict[str, Any] = {"sync__first_round_s": 5.0, "sync__min_round_s": 1.5, "sync__pace_adapts": True}
    swarm = swarm_of(run, tmp_path, sync__round_s=60.0, **pace)
    swarm.network.default_link = LinkSpec(latency_s=latency_s, bytes_per_s=1e7)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, *"abc", step_s=1.0, call_s=0.01)
        await asyncio.sleep(60.0 if round_s < 5.0 else 300.0)
        swarm.stop()
    assert swarm.peers["a"].session.run.round_s == round_s
    assert (swarm.peers["a"].progress.average_fraction or 0.0) > 2 / 3


@pytest.mark.slow
@virtual
async def test_friends_who_join_a_pair_get_short_rounds_before_any_of_them_stands_by(run: Run, tmp_path: Path) -> None:
    pace: dict[str, Any] = {"sync__first_round_s": 60.0, "sync__min_round_s": 3.0, "sync__pace_adapts": True}
    swarm = swarm_of(run, tmp_path, total_rounds=70, sync__round_s=60.0, **pace)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=3.0)
        await swarm.until("a", "step")
        facts = swarm.peers["a"].session.run.facts
        await eventually(lambda: facts.times.newest_s < 60.0, poll_s=1.0)
        assert facts.times.newest_s > 40.0
        swarm.start(tasks, "c", step_s=3.0)
        await swarm.until("c", "step")
        await asyncio.sleep(CONFIRMATION_S)
        assert facts.times.newest_s < 10.0
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_diloco_reaches_all_its_partners_within_the_first_minute(run: Run, tmp_path: Path) -> None:
    pace: dict[str, Any] = {
        "sync__round_s": 60.0,
        "sync__first_round_s": 5.0,
        "sync__min_round_s": 5.0,
        "sync__pace_adapts": True,
    }
    swarm = swarm_of(run, tmp_path, sync__outer_optimizer="diloco", sync__partners=5, **pace)
    swarm.network.default_link = LinkSpec(latency_s=0.05, bytes_per_s=1e7)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, *"abcdef", step_s=4.0)
        await asyncio.sleep(45.0)
        swarm.stop()
    assert swarm.peers["a"].session.run.round_s == 6.3
    rounds = Counter(event["round"] for event in swarm.events("a", "exchange") if event["outcome"] == "averaged")
    assert max(rounds.values()) == 5


@pytest.mark.slow
@virtual
async def test_an_amendment_reaches_a_peer_that_was_offline_and_holds_after_a_rollback(
    run: Run, tmp_path: Path
) -> None:
    swarm = swarm_of(run, tmp_path, sync__min_round_s=3.0)

    def assert_amended(name: str) -> None:
        state = swarm.peers[name].session.run
        assert state.round_s == 4.0
        assert Schedule(state).begin_step() == pytest.approx(0.5)
        assert swarm.events(name, "exchange")[-1]["outcome"] in ("averaged", "clipped")

    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
        await asyncio.sleep(30.0)
        early_round = approved_round(swarm)
        swarm.stop("b")
        await asyncio.sleep(3.0)
        swarm.controls().amend(AmendOptions(lr=swarm.signed.manifest.inner.lr / 2, round_s=4.0))
        await asyncio.sleep(9.0)
        assert Schedule(swarm.peers["a"].session.run).begin_step() == 1.0
        await asyncio.sleep(30.0)
        swarm.start(tasks, "b", step_s=2.0)
        await asyncio.sleep(20.0)
        assert_amended("b")
        swarm.controls().roll_back(early_round)
        await asyncio.sleep(22.0)
        assert early_round < swarm.peers["a"].progress.round <= early_round + 6
        assert_amended("a")
        swarm.stop()


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"round_s": 2.0}, "more traffic than the volunteers were told; use at least 6s"),
        ({"lr": float("nan")}, "not a learning rate"),
        ({"lr": 0.1, "from_round": 10}, "ends after 10 rounds"),
    ],
)
@virtual
async def test_a_wrong_amendment_changes_nothing(run: Run, tmp_path: Path, options: dict[str, Any], cause: str) -> None:
    controls = swarm_of(run, tmp_path, total_rounds=10).controls()
    controls.publish()
    before = controls.file.read_signed()
    with pytest.raises(UserError, match=cause):
        controls.amend(AmendOptions(**options))
    assert controls.file.read_signed() == before


@virtual
async def test_rounds_grow_only_after_lasting_congestion_and_shrink_at_once() -> None:
    node = Mock(**{"facts.times": Mock(planned_s=60.0, newest_s=10.0)})
    setter = PaceSetter(node, Mock(), PaceConfig(congestion_factor=4))

    async def is_worth_it(round_s: float, *, after_s: float) -> bool:
        await asyncio.sleep(after_s)
        return setter._is_worth_it(round_s)

    assert not await is_worth_it(25.0, after_s=0.0)
    assert not await is_worth_it(10.0, after_s=200.0)
    assert not await is_worth_it(25.0, after_s=100.0)
    assert not await is_worth_it(25.0, after_s=239.0)
    assert await is_worth_it(25.0, after_s=2.0)
    assert await is_worth_it(5.0, after_s=0.0)


@pytest.mark.parametrize(
    ("num_peers", "round_trip_s", "round_s"), [(5, 0.1, None), (8, 0.1, 8.8), (17, 0.1, 15.0), (3, 1.5, None)]
)
@virtual
async def test_rounds_grow_at_once_for_the_search_but_not_for_a_busy_uplink(
    num_peers: int, round_trip_s: float, round_s: float | None
) -> None:
    pace = {"planned_round_s": 15.0, "first_round_s": 5.0, "min_round_s": 5.0, "pace_adapts": True}
    facts = RunFacts(manifest(sync={"outer_optimizer": "diloco", **pace}))
    node = Mock(facts=facts, run_time=lambda: Mock(position=1.0, round=1, elapsed_s=5.0))
    trainers = {number: record(number, payload_s=10.0, round_trip_s=round_trip_s) for number in range(1, num_peers + 1)}
    node.membership.has_public_peers = False
    node.directory.peers = node.directory.trainers = node.directory.trusted_trainers = trainers
    change = PaceSetter(node, Mock())._next_change(facts.control)
    assert (change and change.round_s) == round_s
