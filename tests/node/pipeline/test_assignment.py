"""Which stage a peer trains, and when it moves to another stage."""

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from node.pipeline.assignment import (
    LOOKS,
    LOOKS_IF_LOST,
    LOOKS_PER_PLACE,
    SETTLING_LOOKS,
    Assignment,
    Balance,
    StageView,
    choose_stage,
    lacking_stage,
    possible_moves,
    should_choose_again,
)
from node.training.memory_estimate import Forecast
from protocol.directory import PeerRecord
from protocol.identity import PeerId
from protocol.simulated.network import run_virtual
from tests.node.pipeline.stages import FixedView, peer_id, record, staged_manifest
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import neighbourhood, recording, session_of

Records = dict[PeerId, PeerRecord]


def swarm(*stages: int, **forward_s: float) -> Records:
    """Records of peers, one for each stage given. A forward pass takes 0.1 s; `p2=0.5` changes that of peer 2."""
    return {
        peer_id(number): record(number, stage, forward_s=forward_s.get(f"p{number}", 0.1))
        for number, stage in enumerate(stages)
    }


def test_a_returning_peer_trains_the_stage_of_its_newest_checkpoint(run: Run, tmp_path: Path) -> None:
    """Folders with other names are ignored. An owner may have renamed one with a damaged checkpoint."""
    signed, _ = changed(run, model__num_layers=4, pipeline__stages=3)
    for age_s, name in enumerate(["stage-1.old", "stage-9", "stage-2", "stage-0"]):
        (tmp_path / "checkpoints" / name).mkdir(parents=True)
        os.utime(tmp_path / "checkpoints" / name, (1e9 - age_s, 1e9 - age_s))

    async def story() -> int | None:
        async with neighbourhood(tmp_path, 1) as nodes:
            session = session_of(signed, nodes[0], recording()[0], folder=tmp_path)
            assignment = Assignment(session, Forecast(signed.manifest, 1 << 40))
            await assignment.choose()
            return assignment.stage

    assert run_virtual(story()) == 2


# ---- choosing a stage


def test_a_new_peer_takes_the_stage_with_the_lowest_total_speed() -> None:
    assert lacking_stage(swarm(0, 1, 2, 2), stages=range(4), peer=peer_id(9)) == 3
    slow = swarm(0, 1, 1, p0=1.0, p1=4.0, p2=4.0) | {peer_id(8): record(8, 1, state="leaving")}
    assert lacking_stage(slow, stages=range(2), peer=peer_id(9)) == 1


@pytest.mark.parametrize("num_peers", [1, 3, 7, 12])
def test_peers_that_join_at_the_same_time_spread_evenly_over_the_stages(num_peers: int) -> None:
    """Each peer sees the choices of the others after a second."""
    shown: Records = {}

    async def live(number: int) -> int:
        class Seen(FixedView):
            @property
            def peers(self) -> Any:
                return {other: each for other, each in shown.items() if other != peer_id(number)}

            neighbours = peers

        async def announce(stage: int) -> None:
            shown_record = record(number, stage, state="joining")
            asyncio.get_running_loop().call_later(1.0, shown.__setitem__, peer_id(number), shown_record)

        directory: Any = Seen()
        return await choose_stage(directory, stages=range(3), peer=peer_id(number), announce=announce)

    async def story() -> list[int]:
        return await asyncio.gather(*(live(number) for number in range(1, num_peers + 1)))

    chosen = run_virtual(story())
    counts = [chosen.count(stage) for stage in range(3)]
    assert max(counts) - min(counts) <= 1


def test_of_several_peers_that_joined_the_same_stage_only_one_chooses_again() -> None:
    joining = {peer_id(number): record(number, 1, state="joining") for number in (1, 2, 3)}
    others = {own: {peer: each for peer, each in joining.items() if peer != own} for own in joining}
    choosing_again = [should_choose_again(others[own], stage=1, stages=range(3), peer=own) for own in joining]
    assert choosing_again.count(True) == 1


def test_the_view_of_a_stage_shows_only_the_peers_of_that_stage() -> None:
    directory: Any = FixedView(*swarm(0, 1, 1).values())
    assert set(StageView(directory, 1).peers) == {peer_id(1), peer_id(2)}
    assert len(StageView(directory, None).peers) == 3


# ---- moving to another stage


def looks_until_moving(number: int, records: Records, *, fitting: tuple[int, ...] = (0, 1, 2)) -> int | None:
    """The number of looks at the directory after which a peer moves; None if it does not move."""
    stage = records[peer_id(number)].stage
    assert stage is not None
    manifest = staged_manifest(3, skip_ratio=0.0, total_rounds=100)
    balance = Balance(manifest, peer=peer_id(number), stage=stage, fitting=fitting)
    return next((look for look in range(1, 100) if balance.look(records) is not None), None)


@pytest.mark.parametrize("stages", [(0, 0, 1, 1, 2, 2), (0, 0, 1, 1, 2), (0, 1, 2)])
def test_no_peer_moves_between_stages_of_similar_speed(stages: tuple[int, ...]) -> None:
    assert [looks_until_moving(number, swarm(*stages)) for number in range(len(stages))] == [None] * len(stages)


def test_the_peers_of_a_crowded_stage_move_one_after_another() -> None:
    records = swarm(0, 0, 0, 0, 1, 1, 2)
    looks = [looks_until_moving(number, records) for number in range(7)]
    assert sorted(look for look in looks[:4] if look is not None) == [
        SETTLING_LOOKS + LOOKS + place * LOOKS_PER_PLACE for place in range(4)
    ]
    assert looks[4:] == [None] * 3, "the other stages have no peer to spare"


def test_the_speed_of_the_peers_and_the_share_of_skipped_visits_decide_who_moves() -> None:
    slow = swarm(0, 0, 1, 1, 2, 2, 2, p4=0.5, p5=0.5, p6=0.5)
    target, movers, is_lost = possible_moves(slow, num_stages=3, path_length=3)
    assert (target, is_lost) == (2, False)
    assert set(movers) == {peer_id(2), peer_id(3)}, "stage 0 must keep two peers"
    assert possible_moves(swarm(0, 0, 0, 0, 1, 1, 1, 2, 2), num_stages=3, path_length=2)[1] == []


def test_one_peer_moves_soon_to_a_stage_that_has_lost_all_its_peers() -> None:
    records = swarm(0, 0, 0, 1, 1)
    looks = {looks_until_moving(number, records): number for number in range(5)}
    assert sorted(look or 0 for look in looks) == [LOOKS_IF_LOST + place * LOOKS_PER_PLACE for place in range(5)]
    first = looks[LOOKS_IF_LOST]
    assert first in (0, 1, 2), "the peer must come from the stage with the most peers"
    assert looks_until_moving(first, records, fitting=(0, 1)) is None, "a peer without enough memory must stay"
    ending = {peer: each.model_copy(update={"round": 99}) for peer, each in records.items()}
    assert looks_until_moving(first, ending) is None, "no peer may move in the last round"


@pytest.mark.parametrize("is_newcomer", [True, False], ids=["joining", "moving"])
def test_no_peer_moves_to_a_lost_stage_if_another_one_is_already_on_its_way(is_newcomer: bool) -> None:
    if is_newcomer:
        records = swarm(0, 0, 1, 1) | {peer_id(9): record(9, 2, state="joining")}
    else:
        records = swarm(0, 0, 0, 1, 1)
        first = possible_moves(records, num_stages=3, path_length=3)[1][0]
        records[first] = records[first].model_copy(update={"next_stage": 2})
    assert {looks_until_moving(number, records) for number in range(4)} == {None}


def test_a_peer_that_claims_to_be_very_fast_cannot_empty_its_stage() -> None:
    records = swarm(*(number // 3 for number in range(12)), p0=1e-300)
    target, movers, _ = possible_moves(records, num_stages=4, path_length=4)
    assert target != 0
    records[movers[0]] = records[movers[0]].model_copy(update={"next_stage": target})
    assert not {peer_id(1), peer_id(2)} & set(possible_moves(records, num_stages=4, path_length=4)[1])


@pytest.mark.parametrize("forward_s", [5e-324, 1e-300, 1e6])
def test_impossible_speeds_in_a_record_cause_no_errors(forward_s: float) -> None:
    records = swarm(0, 1, 2, 0, 1, 2, p1=forward_s)
    target, movers, is_lost = possible_moves(records, num_stages=3, path_length=2)
    assert target in range(3)
    assert set(movers) <= set(records)
    assert not is_lost
    assert lacking_stage(records, stages=[0, 1, 2], peer=peer_id(9)) in range(3)
