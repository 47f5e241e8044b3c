"""When a peer moves to another stage."""

import pytest

from node.learners.pipeline.assignment import lacking_stage
from node.learners.pipeline.balance import (
    POLLS,
    POLLS_IF_LOST,
    POLLS_PER_PLACE,
    SETTLING_POLLS,
    Balance,
    possible_moves,
)
from protocol.run.manifest import PipelineSpec
from tests.node.learners.pipeline.records import Records, peer_id, record, swarm
from tests.node.learners.pipeline.stages import staged_manifest


def polls_until_moving(number: int, records: Records, *, fitting: tuple[int, ...] = (0, 1, 2)) -> int | None:
    """The number of polls of the directory after which a peer moves; None if it does not move."""
    stage = records[peer_id(number)].stage
    assert stage is not None
    manifest = staged_manifest(3, skip_ratio=0.0)
    balance = Balance(manifest, peer=peer_id(number), stage=stage, fitting=fitting)
    return next((poll for poll in range(1, 100) if balance.poll(records, total_rounds=100) is not None), None)


@pytest.mark.parametrize("stages", [(0, 0, 1, 1, 2, 2), (0, 0, 1, 1, 2), (0, 1, 2)])
def test_no_peer_moves_between_stages_of_similar_speed(stages: tuple[int, ...]) -> None:
    assert [polls_until_moving(number, swarm(*stages)) for number in range(len(stages))] == [None] * len(stages)


def test_the_peers_of_a_crowded_stage_move_one_after_another() -> None:
    records = swarm(0, 0, 0, 0, 1, 1, 2)
    polls = [polls_until_moving(number, records) for number in range(7)]
    assert sorted(poll for poll in polls[:4] if poll is not None) == [
        SETTLING_POLLS + POLLS + place * POLLS_PER_PLACE for place in range(4)
    ]
    assert polls[4:] == [None] * 3, "the other stages have no peer to spare"


def test_the_speed_of_the_peers_and_the_share_of_skipped_visits_decide_who_moves() -> None:
    slow = swarm(0, 0, 1, 1, 2, 2, 2, p4=0.5, p5=0.5, p6=0.5)
    target, movers, is_lost = possible_moves(slow, spec=PipelineSpec(stages=3, skip_ratio=0.0))
    assert (target, is_lost) == (2, False)
    assert set(movers) == {peer_id(2), peer_id(3)}, "stage 0 must keep two peers"
    assert possible_moves(swarm(0, 0, 0, 0, 1, 1, 1, 2, 2), spec=PipelineSpec(stages=3, skip_ratio=0.3))[1] == []


def test_one_peer_moves_soon_to_a_stage_that_has_lost_all_its_peers() -> None:
    records = swarm(0, 0, 0, 1, 1)
    polls = {polls_until_moving(number, records): number for number in range(5)}
    assert sorted(poll or 0 for poll in polls) == [POLLS_IF_LOST + place * POLLS_PER_PLACE for place in range(5)]
    first = polls[POLLS_IF_LOST]
    assert first in (0, 1, 2), "the peer must come from the stage with the most peers"
    assert polls_until_moving(first, records, fitting=(0, 1)) is None, "a peer without enough memory must stay"
    ending = {peer: each.model_copy(update={"round": 99}) for peer, each in records.items()}
    assert polls_until_moving(first, ending) is None, "no peer may move in the last round"


@pytest.mark.parametrize("is_newcomer", [True, False], ids=["joining", "moving"])
def test_no_peer_moves_to_a_lost_stage_if_another_one_is_already_on_its_way(is_newcomer: bool) -> None:
    if is_newcomer:
        records = swarm(0, 0, 1, 1) | {peer_id(9): record(9, 2, state="joining")}
    else:
        records = swarm(0, 0, 0, 1, 1)
        first = possible_moves(records, spec=PipelineSpec(stages=3, skip_ratio=0.0))[1][0]
        records[first] = records[first].model_copy(update={"next_stage": 2})
    assert {polls_until_moving(number, records) for number in range(4)} == {None}


def test_a_peer_that_claims_to_be_very_fast_cannot_empty_its_stage() -> None:
    records = swarm(*(number // 3 for number in range(12)), p0=1e-300)
    target, movers, _ = possible_moves(records, spec=PipelineSpec(stages=4, skip_ratio=0.0))
    assert target != 0
    records[movers[0]] = records[movers[0]].model_copy(update={"next_stage": target})
    assert not {peer_id(1), peer_id(2)} & set(possible_moves(records, spec=PipelineSpec(stages=4, skip_ratio=0.0))[1])


@pytest.mark.parametrize("forward_s", [5e-324, 1e-300, 1e6])
def test_impossible_speeds_in_a_record_cause_no_errors(forward_s: float) -> None:
    records = swarm(0, 1, 2, 0, 1, 2, p1=forward_s)
    target, movers, is_lost = possible_moves(records, spec=PipelineSpec(stages=3, skip_ratio=0.3))
    assert target in range(3)
    assert set(movers) <= set(records)
    assert not is_lost
    assert lacking_stage(records, stages=[0, 1, 2], peer=peer_id(9)) in range(3)


def test_a_stage_that_is_never_skipped_needs_more_peers() -> None:
    records = swarm(0, 0, 1, 2, 2, 3, 3)
    target, movers, _ = possible_moves(records, spec=PipelineSpec(stages=4))
    assert (target, len(movers)) == (1, 4)
