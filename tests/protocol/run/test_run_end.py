"""Which weights are finished, and when a run has ended."""

from typing import Any
from unittest.mock import Mock

import pytest

from node.swarm.run_state import RunState
from protocol.errors import ProtocolError
from protocol.run.control import Approved, Control, pack_control, unpack_control
from protocol.run.records import EndNote, LedgerState, SnapshotRef
from protocol.run.run_end import ended_with, ended_with_approved
from protocol.run.run_facts import RunFacts
from protocol.run.work_units import WorkUnits
from tests.protocol.samples import ORGANISER, identity, manifest, record

MANIFEST = manifest(ORGANISER, sync={"total_tokens": 100_000_000})
ALL = WorkUnits.of_run(MANIFEST).total
HALF = ALL // 2
FINISHED = EndNote(is_finished=True)
EARLIER = Approved(parts=[SnapshotRef(round=3, root="aa" * 32, ledger=LedgerState(start=9))], loss=None)
INITIAL = Control.initial(MANIFEST).model_copy(update={"last_round": 20})
ENDED = ended_with(INITIAL, EARLIER, num_rounds=10, num_units=HALF)


def run_state(control: Control, *others: dict[str, Any]) -> RunState:
    records = {identity(number).peer_id: record(identity(number), **fields) for number, fields in enumerate(others, 1)}
    return RunState(
        Mock(facts=RunFacts.of_stored(MANIFEST, control)),
        directory=Mock(trusted_trainers=records, trainers=records, ledger_records=[], own_record=None, census=None),
        reputations=Mock(),
        clock=Mock(),
        member=Mock(),
        announcement=Mock(stage=None),
        progress=Mock(round=9, tokens_per_s=0.0),
    )


@pytest.mark.parametrize(
    ("num_units", "end", "round", "others", "control", "is_finished"),
    [
        (ALL, EndNote(data_end_round=10), 10, [], INITIAL, True),
        (ALL, EndNote(data_end_round=10), 9, [], INITIAL, False),
        (ALL, EndNote(), 9, [{"ledger": LedgerState(start=ALL), "end": FINISHED}], INITIAL, True),
        (HALF, EndNote(data_end_round=10), 10, [], INITIAL, False),
        (HALF, EndNote(), 20, [], INITIAL, True),
        (HALF, EndNote(), 20, [{"ledger": LedgerState(start=ALL)}], INITIAL, False),
        (HALF, EndNote(), 9, [], ENDED, True),
        (HALF - 1, EndNote(), 20, [], ENDED, False),
        (HALF, FINISHED, 9, [], INITIAL, True),
        (HALF, FINISHED, 20, [{"ledger": LedgerState(start=ALL)}], INITIAL, False),
        (HALF, EndNote(is_finished=True, num_length_changes=1), 9, [], INITIAL, False),
    ],
)
def test_weights_are_finished_if_the_rounds_have_stopped_and_they_have_the_training_of_the_run(
    num_units: int, end: EndNote, round: int, others: list[dict[str, Any]], control: Control, is_finished: bool
) -> None:
    run = run_state(control, *others)
    run.load_weights(LedgerState(start=num_units), end)
    run.decide_finished(round)
    assert run.facts.has_finished_weights == is_finished


def test_a_peer_that_adopts_an_earlier_checkpoint_as_the_final_model_has_only_its_training() -> None:
    run = run_state(ENDED)
    run.load_weights(LedgerState(start=ALL), FINISHED)
    run.load_snapshot(EARLIER.parts[0])
    assert (run.facts.trained.num_used, run.facts.has_finished_weights, run.facts.total_rounds) == (9, True, 10)


def test_the_earliest_proposed_end_counts_unless_it_is_for_another_length() -> None:
    facts = RunFacts(MANIFEST)
    ends = [*(EndNote(data_end_round=round) for round in (9, 7, 0, 8)), EndNote(data_end_round=2, num_length_changes=1)]
    facts.read_ledgers([record(identity(1), ledger=LedgerState(start=ALL), end=end) for end in ends], own=None)
    assert facts.total_rounds == 7


@pytest.mark.parametrize("change", ["num_length_changes", "num_rollbacks"])
def test_a_new_length_or_a_rollback_takes_back_the_end(change: str) -> None:
    facts = RunFacts(MANIFEST)
    facts.load_weights(LedgerState(start=ALL), EndNote(data_end_round=9, is_finished=True))
    facts.update(pack_control(facts.control.model_copy(update={"number": 1, change: 1}), ORGANISER))
    assert (facts.total_rounds, facts.has_finished_weights) == (0, False)


def test_the_final_model_holds_only_for_the_weights_that_it_names() -> None:
    other = Approved(parts=[SnapshotRef(round=3, root="bb" * 32)], loss=None)
    assert ENDED.with_approved(EARLIER).has_ended
    assert not ENDED.with_approved(other).has_ended
    with pytest.raises(ProtocolError, match="final model"):
        unpack_control(pack_control(ENDED.model_copy(update={"approved": other}), ORGANISER), MANIFEST)


@pytest.mark.parametrize("round", [0, 7])
def test_a_run_that_stops_at_its_approved_checkpoint_has_ended(round: int) -> None:
    approved = Approved(parts=[SnapshotRef(round=round, root="aa" * 32)], loss=None)
    ended = ended_with_approved(MANIFEST, INITIAL.with_approved(approved))
    assert (ended.has_ended, ended.approved) == (True, approved)


def test_a_run_without_an_approved_checkpoint_cannot_stop_at_one() -> None:
    assert ended_with_approved(MANIFEST, INITIAL) == INITIAL
