"""The rules for which weights win, and which are final."""

import math
from dataclasses import replace
from typing import Any

import pytest

from protocol.run.control import Approved, Control
from protocol.run.model_version import ModelVersion, Versions, ended_with_approved, has_ended, has_final_model, wins
from protocol.run.records import LedgerState, SnapshotRef
from protocol.run.work_units import WorkUnits
from tests.protocol.samples import RUN, manifest

MIDDLE = ModelVersion(num_rollbacks=0, num_units=50, num_steps=50, is_final=False, round=39, loss=3.0)
LATER = replace(MIDDLE, num_units=100, round=18)
FINAL = replace(LATER, is_final=True)


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        pytest.param(LATER, MIDDLE, id="more training, although in an earlier round"),
        pytest.param(replace(LATER, loss=None), MIDDLE, id="more training, before it is measured"),
        pytest.param(replace(LATER, loss=3.05), MIDDLE, id="more training, and a loss within the noise"),
        pytest.param(MIDDLE, replace(LATER, loss=3.1), id="a clearly lower loss"),
        pytest.param(MIDDLE, replace(LATER, loss=math.nan), id="a finite loss"),
        pytest.param(replace(LATER, loss=0.008), replace(MIDDLE, loss=0.001), id="more training, near a loss of zero"),
        pytest.param(replace(LATER, loss=3.5, amended_limit=6.0), MIDDLE, id="more training, after new data"),
        pytest.param(replace(MIDDLE, num_rollbacks=1, loss=9.0), FINAL, id="a rollback"),
        pytest.param(replace(FINAL, num_units=97), LATER, id="a final model with nearly as much training"),
        pytest.param(LATER, replace(FINAL, num_units=50), id="much more training than a final model"),
        pytest.param(
            replace(FINAL, loss=2.89), replace(FINAL, loss=4.03, amended_limit=10.0), id="a better final model"
        ),
    ],
)
def test_the_same_weights_win_whichever_a_node_holds(winner: ModelVersion, loser: ModelVersion) -> None:
    assert wins(winner, loser)
    assert not wins(loser, winner)


def test_a_final_model_is_not_replaced_by_an_equally_good_one() -> None:
    other = replace(FINAL, num_units=101, loss=2.99)
    assert not wins(other, FINAL)
    assert not wins(FINAL, other)


def test_a_final_model_does_not_end_a_run_whose_other_weights_have_much_more_training() -> None:
    assert has_final_model([MIDDLE, FINAL])
    assert not has_final_model([replace(MIDDLE, is_final=True), LATER])


MANIFEST = manifest(sync={"total_tokens": 100_000_000})
ALL = WorkUnits.of_run(MANIFEST).total
HALF = ALL // 2


@pytest.mark.parametrize(
    ("ledger", "known", "is_final"),
    [
        (LedgerState(start=ALL, last_round=10), {"round": 10}, True),
        (LedgerState(start=ALL, last_round=10), {"round": 9}, False),
        (LedgerState(start=ALL), {"round": 9, "others": [replace(FINAL, num_units=ALL)]}, True),
        (LedgerState(start=HALF, last_round=10), {"round": 10}, False),
        (LedgerState(start=HALF), {"round": 20}, True),
        (LedgerState(start=HALF), {"round": 20, "is_far_behind": True}, False),
        (LedgerState(start=HALF), {"round": 9, "approved_final": LedgerState(start=HALF)}, True),
        (LedgerState(start=HALF - 1), {"round": 20, "approved_final": LedgerState(start=HALF)}, False),
        (LedgerState(start=HALF, is_final=True), {"round": 9}, True),
        (LedgerState(start=HALF, is_final=True), {"round": 20, "others": [replace(LATER, num_units=ALL)]}, False),
        (LedgerState(start=HALF, is_final=True, num_length_changes=1), {"round": 9}, False),
    ],
)
def test_weights_are_final_if_the_rounds_have_stopped_and_they_have_the_training_of_the_run(
    ledger: LedgerState, known: dict[str, Any], is_final: bool
) -> None:
    versions = Versions(MANIFEST, Control(run=RUN, last_round=20))
    assert versions.with_finality(ledger, **known).is_final == is_final


@pytest.mark.parametrize("round", [0, 7])
def test_a_run_that_stops_at_its_approved_checkpoint_has_ended(round: int) -> None:
    approved = Approved(parts=[SnapshotRef(round=round, root="aa" * 32)], loss=None)
    assert has_ended(ended_with_approved(MANIFEST, Control(run=RUN, approved=approved, num_length_changes=2)))


def test_on_local_data_a_final_model_with_much_more_training_wins_unless_it_is_damaged() -> None:
    longer = replace(FINAL, public_limit=6.0)
    shorter = replace(longer, num_units=50)
    assert wins(longer.with_loss(3.1), shorter)
    assert not wins(longer.with_loss(9.0), shorter)


def test_any_loss_is_good_enough_to_replace_diverged_weights() -> None:
    assert wins(LATER, replace(MIDDLE, loss=math.nan))


def test_a_run_without_an_approved_checkpoint_cannot_stop_at_one() -> None:
    assert ended_with_approved(MANIFEST, Control(run=RUN)) == Control(run=RUN)
