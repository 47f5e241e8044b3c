"""A run with stages is extended after it has ended. All in virtual time."""

import asyncio
from pathlib import Path

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.creation.run_length import RunLength
from node.pipeline.stage_learner import StageLearner
from tests.bootstrap.stories import exported, story, swarm_of
from tests.node.runs import tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def swarm(tmp_path: Path) -> VirtualSwarm:
    run = tiny_run(tmp_path, model__num_layers=2, pipeline__stages=2, pipeline__microbatches=1)
    return swarm_of(run, tmp_path, total_rounds=6)


async def continues_from_final_model(swarm: VirtualSwarm, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Extend the run, and let machine "a" load both stages without training them."""
    final = exported(swarm)
    learners = []

    async def step(learner: StageLearner, lr_scale: float) -> None:
        learners.append(learner)
        await asyncio.Event().wait()

    monkeypatch.setattr(StageLearner, "step", step)
    swarm.controls().amend(AmendOptions(length=RunLength(days=600 / 86_400)))
    swarm.rooms = {"a": Room(2)}
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        await eventually(lambda: len(learners) == 2)
        swarm.stop()
        return all(
            own.equal(final[key]) for learner in learners for key, own in learner.flat.views(learner.flat.theta).items()
        )


@pytest.mark.expects_warning("not_approved")
@virtual
async def test_the_best_model_wins_against_worse_backups_with_more_steps(
    swarm: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "bootstrap.checkpoints.judge.full_model_loss", lambda manifest, store, parts, *_: 1.0 + parts[0].round
    )
    swarm.rooms = dict.fromkeys("ab", Room(1))
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=0.3)
    assert swarm.events("organiser", "earlier_model")
    assert await continues_from_final_model(swarm, monkeypatch)


@virtual
async def test_a_machine_that_missed_an_extension_does_not_prefer_its_old_final_weights(
    swarm: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: 1.0)
    async with swarm.organiser():
        await swarm.live("a", step_s=0.3)
    swarm.controls().amend(AmendOptions(length=RunLength(days=72 / 86_400)))
    async with swarm.organiser():
        await swarm.live("b", step_s=0.3)
    assert await continues_from_final_model(swarm, monkeypatch)
