"""Which stages of a pipeline lack the training of some weights."""

import pytest

from protocol.run.records import LedgerState, StageRecord
from protocol.run.run_facts import RunFacts
from protocol.run.stages import stages_lacking
from tests.protocol.samples import as_role, identity, manifest, record

ALL = LedgerState(start=8)
FIRST_HALF = LedgerState(start=4)
SECOND_HALF = LedgerState(marks=b"\xf0")


@pytest.mark.parametrize(
    ("replicas", "lacking"),
    [([ALL], set()), ([FIRST_HALF], {1}), ([FIRST_HALF, FIRST_HALF], {1}), ([FIRST_HALF, SECOND_HALF], set())],
)
def test_a_stage_lacks_only_the_training_that_none_of_its_replicas_has(
    replicas: list[LedgerState], lacking: set[int]
) -> None:
    records = [
        as_role(StageRecord, record(identity(number)), state="training", stage=min(number, 1), ledger=ledger)
        for number, ledger in enumerate([ALL, *replicas])
    ]
    assert stages_lacking(ALL, records, RunFacts(manifest()).ledger.units) == lacking
