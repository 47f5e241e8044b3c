"""Trains one part of the model: loads its weights, runs the rounds, and makes the final model.

This file connects the pieces. A peer that moves to another stage creates a new `Training`.
"""

import asyncio
import contextlib
from collections.abc import Callable

from model.data.shards import Tokens
from node.events.disk import CheckpointFailed
from node.events.training import CheckingGpu, CompilingDone, RunFinished, TrainingStarted
from node.machine.compute import out_of_memory_cause
from node.machine.devices import is_cpu
from node.peer.choose_recipe import choose_recipe
from node.peer.final_model import FinalModel
from node.peer.lifecycle import Lifecycle, PeerState, Trigger
from node.peer.options import PeerOptions
from node.peer.part import ModelPart
from node.peer.stage import PipelineStage
from node.peer.whole_model import WholeModel
from node.pipeline.assignment import Assignment
from node.state.catching_up import CatchUp
from node.state.checkpoints import Checkpoints
from node.state.joining import Joining
from node.state.sharing import Sharing
from node.state.snapshots import Snapshots
from node.swarm.session import Session
from node.training.batches import BatchSource
from node.training.initial_model import fetch_initial_files
from node.training.memory_estimate import MemoryEstimate
from node.training.recipe import Recipe
from node.training.rounds import RoundLoop
from node.training.training_state import TrainingState
from protocol.errors import OutOfMemoryError

SAVE_AGAIN_S = 10.0
"""Pause between two attempts to save the final model."""


class Training:
    """The training of the whole model or of one stage.

    Args:
        assignment: what to train.
        lifecycle: the peer's state, which tells this object when to stop.
        options: choices of the owner.
        estimate: the memory that is needed and free.
        must_pause: whether the owner's limits ask for a pause now.
    """

    def __init__(
        self,
        session: Session,
        *,
        assignment: Assignment,
        lifecycle: Lifecycle,
        options: PeerOptions,
        estimate: MemoryEstimate,
        must_pause: Callable[[], bool],
    ) -> None:
        self._session = session
        self._assignment = assignment
        self._lifecycle = lifecycle
        self._options = options
        self._estimate = estimate
        self._must_pause = must_pause
        self._checkpoints = Checkpoints(assignment.checkpoints, compute=session.compute, events=session.events)
        self.trainer: TrainingState | None = None
        self.agreed: bool | None = None
        """Whether this peer has the same final model as the others; None if it has not trained until the run ended."""

    async def run(self, source: BatchSource, heldout: Tokens) -> None:
        """Train until the run ends or the lifecycle says so, then save a checkpoint. Call this only once.

        Raises:
            OutOfMemoryError: memory ran out. It may be inside an exception group.
            UserError: the owner must fix something, such as a damaged checkpoint or the manifest.
            TransportError: no other peer provides the weights that are needed to start.
        """
        session, stage = self._session, self._assignment.stage
        num_rollbacks = session.control.num_rollbacks
        if num_rollbacks != session.announcement.num_rollbacks:
            session.announcement.num_rollbacks = num_rollbacks
            session.announcement.run_started_at_s = None
            session.progress.forget_losses()
        await fetch_initial_files(session.manifest, session.service, stage)
        if not is_cpu(self._options.device) and not session.progress.session_tokens:
            session.events.emit(CheckingGpu(device=self._options.device))
        recipe = await session.compute.run(
            choose_recipe, self._options, self._estimate, stage=stage, folder=session.folder
        )
        part = await session.compute.run(self._new_part, recipe, heldout)
        part.trainer.num_rollbacks = num_rollbacks
        part.trainer.tokens = session.progress.tokens  # counted over all stages that this peer has trained
        await self._run_part(part, recipe, source)

    def _new_part(self, recipe: Recipe, heldout: Tokens) -> ModelPart:
        if self._assignment.stage is None:
            return WholeModel(self._session, recipe=recipe, heldout=heldout, cluster=self._options.cluster)
        return PipelineStage(
            self._session,
            assignment=self._assignment,
            lifecycle=self._lifecycle,
            recipe=recipe,
            heldout=heldout,
        )

    async def _run_part(self, part: ModelPart, recipe: Recipe, source: BatchSource) -> None:
        session, trainer, view = self._session, part.trainer, self._assignment.view
        snapshots = Snapshots(session, trainer=trainer, view=view)
        start = await part.load_weights(Joining(snapshots, self._checkpoints))
        self.trainer = trainer
        source.resume(start.data)
        steps, watchers = part.begin(snapshots, source)
        sharing = Sharing(snapshots)
        catch_up = CatchUp(snapshots, resumed_round=start.resumed_round)

        async def after_round(round: int) -> None:
            await catch_up.after_round(round)
            await sharing.after_round(round)
            await self._checkpoints.save(trainer, source.state_dict())

        def report_compiled(number: int) -> None:
            session.events.emit(CompilingDone(functions=number))

        async def pause_if_asked() -> None:
            if self._must_pause() and self._lifecycle.state is PeerState.TRAINING:
                await part.wind_down(rounds)
                self._lifecycle.advance(Trigger.LIMIT_REACHED)

        rounds = RoundLoop(session, trainer=trainer, steps=steps, view=view, after_round=after_round)
        compiling = recipe.compiler.running(report_compiled) if recipe.compiler else contextlib.nullcontext()
        with session.service.watching([sharing.keep_copies, pause_if_asked, *watchers]), compiling:
            self._lifecycle.advance(Trigger.WEIGHTS_LOADED)
            self._report_start(part, recipe)
            try:
                await self._lifecycle.work(lambda: self._train(rounds, snapshots, source))
            finally:
                source.stop_downloads()
                await part.end()
                await self._save_last_checkpoint(trainer, source)
                snapshots.delete_all()

    async def _save_last_checkpoint(self, trainer: TrainingState, source: BatchSource) -> None:
        try:
            await self._checkpoints.save(trainer, source.state_dict(), final=True)
        except OutOfMemoryError as error:  # the previous checkpoint remains
            self._session.events.emit(CheckpointFailed(reason=out_of_memory_cause(error)))

    def _report_start(self, part: ModelPart, recipe: Recipe) -> None:
        self._session.events.emit(
            TrainingStarted(
                round=part.trainer.round,
                device=part.devices,
                precision=str(recipe.precision),
                optimizer=self._session.manifest.inner.optimizer,
                micro_batch_size=recipe.micro_batch_size,
                savings=recipe.savings.names(has_adapters=self._session.manifest.inner.lora_rank > 0),
                compiles=recipe.compiles_layers or recipe.compiler is not None,
            )
        )

    async def _train(self, rounds: RoundLoop, snapshots: Snapshots, source: BatchSource) -> None:
        trainer = snapshots.trainer
        async with rounds.partners.averager:
            await rounds.run(max_rounds=self._options.max_rounds)
            if not 0 < self._session.total_rounds <= trainer.round:
                return
            self._lifecycle.advance(Trigger.LAST_ROUND_DONE)
            self.agreed = False  # in case the owner stops this peer now
            final = FinalModel(snapshots, rounds.partners)
            await final.agree()
        self.agreed = final.agreement().is_common
        await self._save_final_model(trainer, source)
        if await final.hand_over():
            await self._save_final_model(trainer, source)
        agreement = final.agreement()
        self.agreed = agreement.is_common
        self._session.events.emit(
            RunFinished(
                loss=final.loss,
                agreed=agreement.is_common,
                holders=agreement.num_holders,
                peers=agreement.num_peers,
                sees_all=self._session.service.directory.level == 0,
            )
        )

    async def _save_final_model(self, trainer: TrainingState, source: BatchSource) -> None:
        """This waits while the disk is full, because soon only this peer may have the model."""
        while not await self._checkpoints.save(trainer, source.state_dict(), final=True):  # noqa: ASYNC110
            await asyncio.sleep(SAVE_AGAIN_S)
