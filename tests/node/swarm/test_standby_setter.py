"""Which peers the census lists as standing by, and what complete peers then do."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.creation.run_length import RunLength
from node.swarm.standby_setter import CONFIRMATION_S, PERIOD_MEMORY_S, StandbySetter
from protocol.deadlines import GONE_AFTER_S, SURVEY_S
from protocol.run.records import TrainerRecord
from protocol.run.run_facts import RunFacts
from tests.bootstrap.stories import story, swarm_of
from tests.node.peer.outcomes import assert_one_model, steps_of
from tests.node.runs import Run
from tests.node.status.samples import judged, public, record, replaced
from tests.node.swarm.standby import start_crowd
from tests.protocol.samples import manifest, virtual
from tests.waiting import eventually

FAST = [record(number, tokens_per_s=4000.0) for number in (1, 2)]
SLOW = [record(number, tokens_per_s=200.0) for number in range(3, 13)]
SHORT = {"total_s": 3600}


class Surveys:
    def __init__(self, *, verified: range = range(0), **sections: Any) -> None:
        self.facts = RunFacts(manifest(**{"sync": SHORT, **sections}))
        self.reputations = judged(dict.fromkeys(verified, "verified"))
        self.setter = StandbySetter(self.facts, reputations=self.reputations)
        self.now_s = 0.0

    def chosen(self, records: list[TrainerRecord], *, after_s: float = 2 * CONFIRMATION_S) -> set[str]:
        for _ in range(int(after_s / SURVEY_S)):
            self.now_s += SURVEY_S
            self.setter.update(records, now_s=self.now_s)
        return set(self.setter.chosen)


def ids(records: list[TrainerRecord]) -> set[str]:
    return {peer.peer for peer in records}


def paused(records: list[TrainerRecord]) -> list[TrainerRecord]:
    return [replaced(peer, state="paused", pause_reason="standby") for peer in records]


def test_peers_stand_by_after_a_while_and_return_at_once() -> None:
    surveys = Surveys()
    assert not surveys.chosen(FAST + SLOW, after_s=CONFIRMATION_S)
    assert surveys.chosen(FAST + SLOW) == ids(SLOW)
    assert surveys.chosen(FAST + paused(SLOW)) == ids(SLOW)
    assert not surveys.chosen([replaced(peer, tokens_per_s=200.0) for peer in FAST] + paused(SLOW), after_s=SURVEY_S)


@pytest.mark.parametrize(
    "sections",
    [
        {"sync": {}},
        {"sync": {"total_tokens": 10**7, "max_tokens": 10**8}},
        {"sync": SHORT | {"partners": 0}},
        {"data": manifest().data.model_dump() | {"kind": "local", "index": None, "train_tokens": 0}},
    ],
    ids=["endless", "default length", "no averaging", "sites"],
)
def test_other_runs_take_all_peers(sections: dict[str, Any]) -> None:
    assert not Surveys(**sections).chosen(FAST + SLOW)


@pytest.mark.parametrize("max_tokens", [10**7, 4 * 10**7 // 3])
def test_equal_peers_stand_by_if_a_default_length_cannot_grow_enough(max_tokens: int) -> None:
    crowd = [record(number, tokens_per_s=400.0) for number in range(1, 33)]
    assert len(Surveys(sync={"total_tokens": 10**7, "max_tokens": max_tokens}).chosen(crowd)) >= 24
    assert not Surveys(sync={"total_tokens": 10**7}).chosen(crowd)


def test_slightly_faster_public_peers_do_not_replace_trusted_ones_at_the_limit_of_a_default_length() -> None:
    surveys = Surveys(verified=range(20, 50), sync={"total_tokens": 10**7, "max_tokens": 4 * 10**7 // 3})
    trusted = [record(number, tokens_per_s=300.0) for number in range(1, 4)]
    chosen = surveys.chosen(trusted + [public(number, tokens_per_s=400.0) for number in range(20, 50)])
    assert chosen
    assert chosen.isdisjoint(ids(trusted))


def test_only_audited_speeds_count_and_unverified_peers_train_on() -> None:
    boasters = [public(number, tokens_per_s=1e9) for number in (20, 21)]
    assert not Surveys(verified=range(20, 22)).chosen(boasters + SLOW)
    assert not Surveys().chosen(boasters + SLOW)
    assert not Surveys().chosen(FAST + [public(number, tokens_per_s=200.0) for number in range(20, 30)])


def test_a_trusted_peer_trains_however_slow_it_is() -> None:
    crawling = [replaced(peer, tokens_per_s=10.0) for peer in SLOW]
    volunteers = [public(number, tokens_per_s=200.0) for number in (20, 21)]
    assert len(Surveys(verified=range(20, 22)).chosen(volunteers + crawling)) == len(SLOW) - 1


def test_a_public_peer_keeps_standing_by_after_its_audit_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    surveys = Surveys(verified=range(20, 30))
    slow = [public(number, tokens_per_s=200.0) for number in range(20, 30)]
    assert surveys.chosen(FAST + slow) == ids(slow)
    monkeypatch.setattr(surveys.reputations, "max_tokens_per_s", lambda peer: 0.0)
    assert surveys.chosen(FAST + paused(slow)) == ids(slow)


def test_the_better_exchanges_of_the_remaining_peers_bring_no_peer_back() -> None:
    surveys = Surveys(sync={"total_s": 25_000})
    assert surveys.chosen([replaced(peer, average_fraction=0.25) for peer in FAST + SLOW]) == ids(SLOW)
    assert surveys.chosen(FAST + paused(SLOW)) == ids(SLOW)
    assert not Surveys(sync={"total_s": 25_000}).chosen(FAST + SLOW)


def test_a_short_fault_does_not_keep_peers_out_for_ever() -> None:
    surveys = Surveys(sync={"total_s": 25_000})
    assert surveys.chosen([replaced(peer, average_fraction=0.25) for peer in FAST + SLOW]) == ids(SLOW)
    assert not surveys.chosen(FAST + paused(SLOW), after_s=PERIOD_MEMORY_S)


def test_a_peer_that_is_slow_in_one_survey_trains_on() -> None:
    surveys = Surveys()
    assert not surveys.chosen([*FAST, record(20, tokens_per_s=4000.0), *SLOW], after_s=CONFIRMATION_S + SURVEY_S)
    assert surveys.chosen([*FAST, record(20, tokens_per_s=200.0), *SLOW], after_s=SURVEY_S) == ids(SLOW)


def test_a_peer_that_is_fast_again_before_its_pause_trains_on() -> None:
    surveys = Surveys()
    assert surveys.chosen(FAST + SLOW) == ids(SLOW)
    recovered = replaced(SLOW[0], tokens_per_s=4000.0)
    assert surveys.chosen([*FAST, recovered, *paused(SLOW[1:])], after_s=SURVEY_S) == ids(SLOW[1:])


def test_a_peer_is_measured_again_after_a_restart_between_two_surveys() -> None:
    surveys = Surveys()
    assert surveys.chosen(FAST + SLOW) == ids(SLOW)
    restarted = replaced(SLOW[0], tokens_per_s=0.0)
    assert surveys.chosen(FAST + paused([restarted, *SLOW[1:]]), after_s=SURVEY_S) == ids(SLOW[1:])


def test_peers_return_if_the_fast_ones_leave_during_the_last_rounds() -> None:
    surveys = Surveys()
    assert surveys.chosen(FAST + SLOW)
    surveys.facts.control = replaced(surveys.facts.control, last_round=50)
    assert surveys.chosen(FAST + paused(SLOW)) == ids(SLOW)
    assert not surveys.chosen(paused(SLOW), after_s=SURVEY_S)
    assert not surveys.chosen(FAST + SLOW)


def test_a_peer_is_measured_again_when_its_owner_lets_it_compute_more() -> None:
    surveys = Surveys()
    assert surveys.chosen([*FAST, replaced(SLOW[0], duty=5), *SLOW[1:]]) == ids(SLOW)
    assert surveys.chosen(FAST + paused(SLOW), after_s=SURVEY_S) == ids(SLOW[1:])


def test_another_surveyor_keeps_the_choice() -> None:
    assert Surveys().chosen(FAST + paused(SLOW), after_s=SURVEY_S) == ids(SLOW)


@pytest.mark.slow
@virtual
async def test_peers_that_stand_by_take_no_steps_but_get_the_final_model(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=25)
    async with swarm.organiser(), story() as tasks:
        await start_crowd(swarm, tasks)
        num_steps = steps_of(swarm, *"cde")
    assert steps_of(swarm, *"cde") == num_steps
    assert_one_model(swarm, *"abcde")
    (notice,) = [event.text for event in swarm.recorded["organiser"] if event.name == "notice"]
    assert "so many peers would make the model worse" in notice
    assert "3 of them stand by" in notice


@pytest.mark.slow
@pytest.mark.parametrize("change", ["advised length", "fast peers leave"])
@virtual
async def test_peers_train_again_when_the_run_or_the_swarm_changes(run: Run, tmp_path: Path, change: str) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=40)
    async with swarm.organiser(), story() as tasks:
        await start_crowd(swarm, tasks)
        await swarm.until("organiser", "notice")
        num_steps = {name: steps_of(swarm, name) for name in "cde"}
        if change == "advised length":
            (notice,) = [event.text for event in swarm.recorded["organiser"] if event.name == "notice"]
            days = float(notice.split("`llm-node amend --days ")[1].split("`")[0])
            swarm.controls().amend(AmendOptions(length=RunLength(days=days)))
        else:
            swarm.stop("a", "b")
        async with asyncio.timeout(2 * GONE_AFTER_S):
            await eventually(lambda: all(steps_of(swarm, name) > num_steps[name] for name in "cde"), poll_s=1.0)
        swarm.stop()
    assert [len(swarm.events(name, "paused")) for name in "cde"] == [1, 1, 1]


@pytest.mark.slow
@virtual
async def test_the_last_trainers_hand_over_to_peers_that_stand_by(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=40, sync__snapshot_rounds=100)
    async with story() as tasks:
        async with swarm.organiser():
            await start_crowd(swarm, tasks)
        await asyncio.sleep(2 * GONE_AFTER_S)
        num_steps = steps_of(swarm, "c")
        swarm.stop("a", "b")
        await eventually(lambda: steps_of(swarm, "c") > num_steps, poll_s=1.0)
        trained = {name: swarm.peers[name].shown.node.facts.trained.num_used for name in "abc"}
        assert trained["c"] >= max(trained["a"], trained["b"])
        assert not swarm.events("a", "not_handed_over") + swarm.events("b", "not_handed_over")
        swarm.stop()
