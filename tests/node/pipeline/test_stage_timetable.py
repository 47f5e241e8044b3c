"""When a peer of a pipeline with two stages trains, waits or goes back. Rounds last 100 seconds, and the run has 50."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from node.pipeline.stage_timetable import MAX_SKIPPED, StageTimetable
from node.rounds.timetable import Timetable
from protocol.run.manifest import SyncSpec
from protocol.run.records import LedgerState, TrainerRecord
from protocol.run.run_facts import RunFacts
from tests.node.pipeline.planning.swarms import run_of
from tests.node.pipeline.records import FixedView, record

MANIFEST = run_of(2).model_copy(update={"sync": SyncSpec(planned_round_s=100.0, total_s=5000)})


def peer_of(stage: int, *, num_units: int = 100, **fields: Any) -> TrainerRecord:
    """Another peer. By default it trains in round 20."""
    known = {"ledger": LedgerState(start=num_units), "round": 20, "run_started_at_s": 1.0}
    return record(stage, stage, **known | fields)


class Scene:
    """A stage peer in round 20, whose weights contain `num_units` work units."""

    def __init__(self, *others: TrainerRecord, stage: int = 1, num_units: int = 100) -> None:
        facts = RunFacts(MANIFEST)
        self.trained = facts.trained
        self.trained.replace(LedgerState(start=num_units))
        self.run = Mock(manifest=MANIFEST, facts=facts, round_s=100.0, has_finished_model=False, is_end_agreed=False)
        self.run.is_over = lambda round: round >= 50
        self.run.load_weights = facts.load_weights
        self.run.clock.position = 20.0
        self.see(*others)
        self.rounds = Timetable(self.run, SimpleNamespace(round=20))
        self.pipeline = StageTimetable(self.run, stage)

    def see(self, *others: TrainerRecord) -> None:
        self.run.directory.neighbours = self.run.directory.all_records = FixedView(*others).records

    def clock_limit_at(self, position: float) -> Any:
        self.run.clock.position = position
        self.pipeline.limit_clock(iteration_timeout_s=200.0)
        return self.run.clock.run_until.call_args.args[0]


@pytest.fixture
def has_moving_stage(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands for the machines' placement."""
    monkeypatch.setattr("node.pipeline.stage_timetable.has_moving_stage", answer := Mock(return_value=False))
    return answer


def test_a_peer_waits_for_a_missing_stage_except_at_the_end() -> None:
    scene = Scene(peer_of(0))
    assert not scene.pipeline.must_wait(20)
    scene.see(peer_of(0, state="joining"))
    assert scene.pipeline.must_wait(20)
    assert not scene.pipeline.may_resume
    assert not scene.pipeline.must_wait(50)
    scene.run.clock.position = 50.0
    assert not scene.pipeline.must_wait(49)


def test_a_peer_does_not_wait_for_a_missing_stage_once_the_end_is_agreed() -> None:
    scene = Scene()
    assert scene.pipeline.must_wait(20)
    scene.run.is_end_agreed = True
    assert not scene.pipeline.must_wait(20)


def test_stage_0_starts_the_clock_and_the_others_follow() -> None:
    assert Scene(peer_of(1, state="waiting", run_started_at_s=None), stage=0).pipeline.may_resume
    assert not Scene(peer_of(0, run_started_at_s=None)).pipeline.may_resume
    assert Scene(peer_of(0)).pipeline.may_resume


def test_final_weights_wait_only_for_a_stage_that_is_being_loaded() -> None:
    scene = Scene()
    scene.run.has_finished_model = True
    assert scene.pipeline.may_resume
    scene.see(peer_of(0, state="joining"))
    assert not scene.pipeline.may_resume


@pytest.mark.parametrize(("state", "other", "own"), [("waiting", 30, 30), ("waiting", 10, 20), ("training", 30, 20)])
def test_waiting_peers_resume_in_their_highest_round(state: str, other: int, own: int) -> None:
    scene = Scene(peer_of(0, state=state, round=other))
    scene.pipeline.resume(scene.rounds)
    assert scene.rounds.round == own


@pytest.mark.parametrize(("num_skipped", "num_units"), [(MAX_SKIPPED, 200), (MAX_SKIPPED + 1, 100)])
def test_the_ledger_is_copied_only_while_micro_batches_arrive(num_skipped: int, num_units: int) -> None:
    scene = Scene(peer_of(0, num_units=200, iteration=5 + num_skipped))
    scene.pipeline.follow_ledger(trained_iteration=5)
    assert scene.trained.num_used == num_units


def test_missed_training_does_not_count_when_micro_batches_arrive_again() -> None:
    scene = Scene(peer_of(0, num_units=200, iteration=40))
    scene.pipeline.follow_ledger(trained_iteration=5)
    scene.pipeline.follow_ledger(trained_iteration=40)
    assert scene.trained.num_used == 100
    assert scene.pipeline.must_wait(20)


@pytest.mark.parametrize(
    ("state", "num_units", "lags"), [("waiting", 50, True), ("waiting", 96, False), ("training", 50, False)]
)
def test_another_stage_lags_if_it_lacks_much_and_does_not_train(state: str, num_units: int, lags: bool) -> None:
    assert Scene(peer_of(1, state=state, num_units=num_units), stage=0).pipeline.has_lagging_stage == lags


@pytest.mark.usefixtures("has_moving_stage")
@pytest.mark.parametrize(("own", "other", "round"), [(100, 25, 5), (25, 100, 5), (100, 100, 20)])
def test_all_stages_go_back_to_the_training_that_they_share(own: int, other: int, round: int) -> None:
    scene = Scene(peer_of(0, state="waiting", num_units=other), num_units=own)
    assert scene.pipeline.go_back(scene.rounds) == (own > other)
    assert not scene.pipeline.go_back(scene.rounds)
    assert (scene.rounds.round, scene.trained.num_used) == (round, min(own, other))


def test_no_peer_goes_back_while_a_stage_moves(has_moving_stage: Mock) -> None:
    has_moving_stage.return_value = True
    scene = Scene(peer_of(0, state="waiting", num_units=25))
    assert not scene.pipeline.go_back(scene.rounds)
    assert (scene.rounds.round, scene.trained.num_used) == (20, 100)


def test_the_clock_stands_still_without_steps_unless_the_run_is_nearly_over() -> None:
    scene = Scene(peer_of(0))
    assert scene.clock_limit_at(20.0) == scene.clock_limit_at(22.5) == 22.5
    scene.see(peer_of(0, ledger=LedgerState(num_steps=1)))
    assert scene.clock_limit_at(22.5) == 24.5
    scene.trained.num_steps += 1
    assert scene.clock_limit_at(48.0) is None


def test_the_last_work_units_come_with_the_record_of_stage_0() -> None:
    assert not Scene(peer_of(0, round=49)).pipeline.has_work_units_before(50)
    assert Scene(peer_of(0, round=50), peer_of(1, round=49)).pipeline.has_work_units_before(50)


def test_a_clock_that_has_not_started_is_not_limited() -> None:
    scene = Scene(peer_of(0))
    scene.run.clock.started_at_s = None
    scene.pipeline.limit_clock(iteration_timeout_s=200.0)
    scene.run.clock.run_until.assert_not_called()
