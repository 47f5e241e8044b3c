"""Which snapshots have enough votes."""

import random

import pytest

from node.state.votes import NUM_VOTES, choose_snapshots
from protocol.records import SnapshotRef
from tests.node.virtual_swarm import trainers

OLD = SnapshotRef(round=4, root="a" * 64)
NEW = SnapshotRef(round=8, root="b" * 64)
LIE = SnapshotRef(round=10**9, root="f" * 64)


@pytest.mark.parametrize("num_honest", [3, 8])
@pytest.mark.parametrize("num_liars", [1, 2])
@pytest.mark.parametrize("num_copies", [0, 1, 3])
def test_snapshots_with_too_few_votes_are_never_chosen(num_honest: int, num_liars: int, num_copies: int) -> None:
    offers = {number: [NEW] if number < num_copies else [] for number in range(num_honest)}
    offers |= {100 + number: [LIE, LIE] for number in range(num_liars)}
    assert num_liars < NUM_VOTES
    assert [each.ref for each in choose_snapshots(trainers(offers))] == ([NEW] if num_copies == 3 else [])


def test_votes_for_the_same_weights_with_another_round_do_not_count() -> None:
    lie = NEW.model_copy(update={"round": 10**9})
    offers = {0: [NEW], 1: [NEW], 2: [NEW], 3: [lie]}
    assert [each.ref for each in choose_snapshots(trainers(offers))] == [NEW]


def test_with_few_trainers_a_snapshot_needs_a_majority() -> None:
    assert choose_snapshots({}) == []
    assert [each.ref for each in choose_snapshots(trainers({0: [NEW]}))] == [NEW]
    assert choose_snapshots(trainers({0: [NEW], 1: []})) == []
    assert [each.ref for each in choose_snapshots(trainers({0: [NEW], 1: [NEW], 2: [LIE]}))] == [NEW]


def test_the_newest_snapshot_with_enough_votes_comes_first() -> None:
    records = list(trainers({number: [OLD, NEW] for number in range(6)}).items())
    random.Random(0).shuffle(records)
    assert [each.ref for each in choose_snapshots(dict(records))] == [NEW, OLD]
