"""A peer that has fallen behind gets the weights of the others."""

from pathlib import Path

import pytest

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
