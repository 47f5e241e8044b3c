"""The work units of a run, and the ledger of those that are used."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.run.ledger import Ledger, used_by_both
from protocol.run.records import MAX_MARKS, LedgerState
from protocol.run.work_units import BLOCK_UNITS, WorkUnits
from tests.protocol.samples import manifest

SHARD_TOKENS = 1 << 19


def units_of(num_shards: int, *, epochs: float = 0.0, shard_tokens: int = SHARD_TOKENS) -> WorkUnits:
    tokens = num_shards * shard_tokens
    data = manifest().data.model_dump() | {"train_tokens": tokens, "num_shards": num_shards}
    return WorkUnits.of_run(manifest(data=data, sync={"total_tokens": int(epochs * tokens)}))


@pytest.mark.parametrize("num_shards", [1, 7, 600, 1025, 100_000])
@pytest.mark.parametrize("epochs", [0.01, 1.0, 2.5])
def test_the_blocks_hold_all_units_of_a_run_and_do_not_cross_the_end_of_an_epoch(
    num_shards: int, epochs: float
) -> None:
    units = units_of(num_shards, epochs=epochs)
    blocks = [block for number in range(300) if (block := units.block(number))]
    assert [unit for block in blocks for unit in block] == list(range(units.total))
    assert all(units.block(units.block_of(unit)) == block for block in blocks for unit in (block[0], block[-1]))
    assert all(
        len(block) <= BLOCK_UNITS and block[0] // units.num_per_epoch == block[-1] // units.num_per_epoch
        for block in blocks
    )
    assert units.total * units.mean_tokens == pytest.approx(epochs * num_shards * SHARD_TOKENS, rel=0.02)
    assert units.total > BLOCK_UNITS / 2 or units.mean_tokens < 2 * manifest().inner.sequence_tokens


def test_a_unit_is_between_a_sequence_and_a_shard() -> None:
    assert units_of(5000).mean_tokens == SHARD_TOKENS
    assert units_of(1, shard_tokens=1000).mean_tokens >= manifest().inner.sequence_tokens


STATES = st.builds(
    LedgerState,
    start=st.sampled_from([0, 1, 1000, 3000]),
    marks=st.binary(max_size=MAX_MARKS // 8) | st.just(b"\xff" * (MAX_MARKS // 8)),
    num_steps=st.integers(0, 20),
)


def marked(state: LedgerState) -> set[int]:
    marks = int.from_bytes(state.marks, "little")
    return {*range(state.start), *(state.start + place for place in range(MAX_MARKS) if marks >> place & 1)}


@given(states=st.lists(STATES, max_size=5), data=st.data())
def test_merging_gives_the_union_in_any_order(states: list[LedgerState], data: st.DataObject) -> None:
    one, other = (Ledger(units_of(7, epochs=2.5)) for _ in range(2))
    for state in states:
        one.merge(state)
    for state in data.draw(st.permutations(2 * states)):
        other.merge(state)
    assert one.state == other.state == LedgerState.model_validate_json(one.state.model_dump_json())
    assert marked(one.state) == set().union(*map(marked, states))
    assert one.num_used == len(marked(one.state))


@given(one=STATES, other=STATES)
def test_used_by_both_is_the_intersection(one: LedgerState, other: LedgerState) -> None:
    assert marked(used_by_both(one, other)) == marked(one) & marked(other)


def test_the_marks_of_a_partner_count_when_they_have_reached_every_slice() -> None:
    ledger = Ledger(units_of(7, epochs=1.0))
    counts = []
    for slice_number, start in ((0, 10), (1, 20), (0, 30), (1, 40)):
        ledger.count_average(LedgerState(start=start), slice_number=slice_number, num_slices=2)
        counts.append(ledger.num_used)
    assert counts == [0, 10, 20, 30]


def test_a_ledger_that_is_far_behind_catches_up_within_one_period() -> None:
    ledger, leader = Ledger(units_of(7, epochs=1.0)), LedgerState(start=500)
    ledger.mark(900)
    for slice_number in range(16):
        ledger.keep_shared_with(leader)
        assert ledger.num_used == 0
        ledger.count_average(leader, slice_number=slice_number, num_slices=16)
    assert ledger.state == leader


def test_the_highest_count_of_public_tokens_adds_to_the_progress() -> None:
    ledger = Ledger(units_of(8, epochs=1.0))
    for num_shards in (2, 4, 3):
        ledger.merge(LedgerState(public_tokens=num_shards * SHARD_TOKENS))
    assert ledger.used_fraction == 0.5
    ledger.merge(LedgerState(marks=b"\xff" * 64))
    assert ledger.is_used_up
