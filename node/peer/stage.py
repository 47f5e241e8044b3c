"""A peer that trains one stage of a split model, and moves if another stage needs it more."""

import functools

from model.data.shards import Tokens
from node.events.pipeline import MovingToStage
from node.peer.lifecycle import Lifecycle, Trigger
from node.peer.part import ModelPart
from node.pipeline.assignment import Assignment
from node.pipeline.balance import Balance
from node.pipeline.rebuild import StageRebuilder
from node.pipeline.steps import PipelineSteps
from node.pipeline.trainer import StageTrainer
from node.state.archive import Archive
from node.state.joining import Joining, Start
from node.state.snapshots import Snapshots
from node.swarm.service import Watcher
from node.swarm.session import Session
from node.training.batches import BatchSource
from node.training.inner_steps import InnerSteps
from node.training.recipe import Recipe
from node.training.rounds import RoundLoop


class PipelineStage(ModelPart):
    """The stage that `assignment` names.

    Args:
        lifecycle: is told when this peer moves to another stage.
        heldout: held-out tokens [T].
    """

    trainer: StageTrainer

    def __init__(
        self,
        session: Session,
        *,
        assignment: Assignment,
        lifecycle: Lifecycle,
        recipe: Recipe,
        heldout: Tokens,
    ) -> None:
        assert assignment.stage is not None
        self._session = session
        self._stage = assignment.stage
        self._assignment = assignment
        self._lifecycle = lifecycle
        self._heldout = heldout
        self._balance = Balance(
            session.manifest, peer=session.identity.peer_id, stage=self._stage, fitting=assignment.fitting
        )
        self._steps: PipelineSteps | None = None
        self.trainer = StageTrainer(session.manifest, stage=self._stage, store=session.service.store, recipe=recipe)

    @property
    def devices(self) -> str:
        return str(self.trainer.recipe.device)

    async def load_weights(self, joining: Joining) -> Start:
        session = self._session
        # First, because other new peers choose their stage by the speeds in the records.
        session.progress.forward_s = await session.compute.run(self.trainer.measure_forward)
        return await joining.start(rebuilder=StageRebuilder(session, self.trainer))

    def begin(self, snapshots: Snapshots, source: BatchSource) -> tuple[InnerSteps, list[Watcher]]:
        manifest, service = self._session.manifest, self._session.service
        steps = self._steps = PipelineSteps(self._session, trainer=self.trainer, source=source, heldout=self._heldout)
        steps.enter()
        # Store copies of the next stage's weights, in case that stage loses all its peers.
        next_stage = (self._stage + 1) % manifest.pipeline.stages
        archive = Archive(
            manifest, service.resources, service.directory, stage=next_stage, control=lambda: service.membership.control
        )

        async def keep_copy() -> None:
            await archive.poll(in_use=[ref.root for ref in snapshots.held])

        return steps, [*steps.watchers, keep_copy, functools.partial(self._move_if_needed, steps)]

    async def wind_down(self, rounds: RoundLoop) -> None:
        await rounds.stop_exchanges()
        if self._steps is not None:
            await self._steps.end_of_iteration()

    async def end(self) -> None:
        if self._steps is not None:
            await self._steps.close()

    async def _move_if_needed(self, steps: PipelineSteps) -> None:
        service = self._session.service
        target = self._balance.poll(service.directory.neighbourhood, total_rounds=self._session.total_rounds)
        if steps.is_left_behind:
            target = self._stage  # join the same stage again
        if target is None or not self._lifecycle.allows(Trigger.OTHER_STAGE_CHOSEN):
            return
        self._session.events.emit(MovingToStage(stage=self._stage, to=target))
        self._assignment.next_stage = target  # other peers read this and do not move to the same stage
        await service.beat()
        await steps.end_of_iteration()
        if not self._lifecycle.advance(Trigger.OTHER_STAGE_CHOSEN):
            self._assignment.next_stage = None
