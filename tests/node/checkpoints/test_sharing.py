"""Which peers publish and store snapshots."""

from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from node.checkpoints.sharing import NUM_KEEPERS, drawn_order
from node.learners.full_model_learner import FullModelLearner
from protocol.identity import RunId
from tests.node.checkpoints.scenes import SyncScene, among
from tests.node.runs import Run
from tests.node.virtual_swarm import neighbourhood, reference
from tests.protocol.samples import RUN, identity, virtual


def test_all_peers_publish_snapshots_about_equally_often() -> None:
    peers = [identity(number).peer_id for number in range(12)]
    firsts = Counter(drawn_order(RunId(RUN), round, peers)[0] for round in range(1200))
    assert set(firsts) == set(peers)
    assert max(firsts.values()) < 2 * 100


@virtual
async def test_the_final_model_is_adopted_and_not_only_stored(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with neighbourhood(tmp_path, 2) as nodes:
        scene = SyncScene(run, learner, nodes, tmp_path)
        final = reference(scene.snapshots.offers.run.facts.total_rounds, scene.weights(1.01), nodes[1])
        await scene.offer({1: [final]}, round=final.round)
        assert scene.snapshots.held == []


@virtual
async def test_only_the_four_chosen_peers_store_a_snapshot(run: Run, learner: FullModelLearner, tmp_path: Path) -> None:
    async with among(run, learner, tmp_path, 8) as scene:
        peers = [node.peer for node in scene.nodes]
        rounds, kept = range(9, 29, 2), []
        for round in rounds:
            keepers = drawn_order(scene.manifest.run_id, round, peers)[:NUM_KEEPERS]
            publisher = next(n for n in range(1, 8) if peers[n] in keepers)
            ref = reference(round, scene.weights(1.0 + round / 1000), scene.nodes[publisher])
            await scene.offer({n: [ref] if n == publisher else [] for n in range(1, 8)}, round=round)
            assert (ref in scene.snapshots.held) == (peers[0] in keepers)
            kept.append(ref in scene.snapshots.held)
        assert set(kept) == {True, False}


@pytest.mark.parametrize("level", [0, 2])
@virtual
async def test_with_several_buckets_only_surveyors_publish(
    run: Run, learner: FullModelLearner, tmp_path: Path, level: int
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        await scene.offer({1: []})
        with mock.patch.multiple(type(scene.session.node.directory), level=level, surveyors=[scene.nodes[1].peer]):
            for round in range(9, 29):
                await scene.sharing.after_rounds(range(round, round + 1))
        assert bool(scene.snapshots.held) == (level == 0)
