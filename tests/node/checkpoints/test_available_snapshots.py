"""A snapshot may be adopted if a trusted peer lists it, or if the control record approves it."""

from pathlib import Path

import pytest

from node.checkpoints.available_snapshots import RESUME_LAG_FACTOR, vouched_snapshots
from node.learners.full_model_learner import FullModelLearner
from protocol.run.records import SnapshotRef
from tests.node.checkpoints.scenes import among
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import learners
from tests.protocol.samples import identity, virtual

OLD = SnapshotRef(round=4, root="a" * 64)
NEW = SnapshotRef(round=8, root="b" * 64)
FUTURE = SnapshotRef(round=10**9, root="f" * 64)


def test_each_snapshot_of_the_trusted_peers_comes_with_its_holders() -> None:
    assert vouched_snapshots({}) == {}
    found = vouched_snapshots(learners({0: [OLD], 1: [NEW, NEW], 2: []}))
    assert found == {OLD: [identity(0).peer_id], NEW: [identity(1).peer_id]}


def test_a_snapshot_of_a_round_that_most_peers_have_not_reached_is_left_out() -> None:
    records = learners({0: [NEW], 1: []}) | learners({2: [FUTURE]}, round=FUTURE.round)
    assert list(vouched_snapshots(records)) == [NEW]


@virtual
async def test_public_peers_deliver_snapshots_but_cannot_vouch_for_them(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 6) as scene:
        offers = scene.snapshots.offers
        await scene.publish({number: [OLD, NEW] for number in range(1, 5)} | {5: [OLD]}, public=range(1, 5))
        await offers.run.directory.refresh()
        assert offers.snapshots == [OLD]
        assert offers.holders(OLD)[0] == scene.nodes[5].peer
        assert len(offers.holders(OLD)) == 5


@virtual
async def test_an_approved_snapshot_may_be_adopted_from_a_public_peer(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        offers = scene.snapshots.offers
        scene.approve(OLD)
        assert offers.snapshots == [], "no node offers it yet"
        await scene.publish({1: [OLD, NEW]}, public=[1])
        await offers.run.directory.refresh()
        assert offers.snapshots == [OLD]


@pytest.mark.parametrize(("lag", "expected"), [(RESUME_LAG_FACTOR, [OLD]), (RESUME_LAG_FACTOR + 1, [])])
@virtual
async def test_an_old_approved_snapshot_is_left_out_while_trusted_peers_train(
    run: Run, learner: FullModelLearner, tmp_path: Path, lag: int, expected: list[SnapshotRef]
) -> None:
    async with among(run, learner, tmp_path, 3) as scene:
        scene.approve(OLD)
        await scene.publish({1: [OLD], 2: []}, round=OLD.round + lag, public=[1])
        await scene.snapshots.offers.run.directory.refresh()
        assert scene.snapshots.offers.snapshots == expected


@virtual
async def test_only_the_peers_of_the_same_stage_count(run: Run, learner: FullModelLearner, tmp_path: Path) -> None:
    async with among(changed(run, model__num_layers=2, pipeline__stages=2), learner, tmp_path, 3) as scene:
        offers = scene.snapshots.offers
        scene.session.announcement.stage = 1
        await scene.publish({1: [OLD]}, stage=1)
        await scene.publish({2: [NEW]}, stage=0, wants_state=True)
        await offers.run.directory.refresh()
        assert (list(offers.run.replicas), offers.snapshots) == ([scene.nodes[1].peer], [OLD])
        assert not offers.is_requested
