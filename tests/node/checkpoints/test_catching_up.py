"""A peer that has fallen behind gets the weights of the others."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from averaging.rule.replica import Replica
from node.learners.full_model_learner import FullModelLearner
from tests.node.checkpoints.scenes import among
from tests.node.runs import Run
from tests.node.virtual_swarm import reference
from tests.protocol.samples import virtual


@pytest.mark.parametrize("own_offset", [-0.5, 0.0])
@virtual
async def test_a_peer_whose_machine_slept_downloads_the_weights_of_the_others_unless_its_own_are_clearly_better(
    run: Run, learner: FullModelLearner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_offset: float
) -> None:
    async with among(run, learner, tmp_path, 4) as scene:
        newest = reference(300, scene.weights(1.01), *scene.nodes[1:4])
        await scene.publish({1: [newest], 2: [newest], 3: [newest]}, round=300)
        loss, adopted = learner.evaluate(), []
        monkeypatch.setattr(learner.state, "result_loss", lambda: loss + own_offset)
        for round in (9, 15, 100, 101):
            learner.state.round = round + 1
            await scene.catch_up.after_round(round)
            adopted.append(len(scene.named("snapshot_adopted")))
            assert learner.state.round == round + 1
        assert adopted == ([0, 0, 0, 0] if own_offset else [0, 0, 1, 1])


@virtual
async def test_a_peer_that_is_far_from_the_others_but_clearly_better_keeps_its_weights(
    run: Run, learner: FullModelLearner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        await scene.publish({1: [reference(8, scene.weights(1.01), scene.nodes[1])]}, round=8)
        monkeypatch.setattr(learner.state, "result_loss", Mock(return_value=learner.evaluate() - 0.5))
        monkeypatch.setattr(Replica, "has_diverged", True)
        monkeypatch.setattr(Replica, "reset_divergence_evidence", reset := Mock())
        await scene.catch_up.after_round(8)
        assert not scene.named("snapshot_adopted")
        reset.assert_called_once()
