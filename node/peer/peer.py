"""One training peer of a run, from joining to leaving.

    get the data ─► choose what to train ─► get the weights ─► train in rounds ─► final averaging
                             ▲                                       │
                             └── move to a stage that needs peers ◄──┘   (only if the model is split into stages)

node/training/rounds.py contains the training in rounds. A peer that is stopped saves a checkpoint and announces in the directory
that it leaves. If its process is killed instead, the training since the last checkpoint is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import logging
import math
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from kernels.compiled import Compiler
from model.data.shards import Tokens
from node.machine.capacity import has_memory_to_compile, memory_for_training, num_cores
from node.machine.compute import Compute
from node.pipeline.assignment import Assignment, Balance
from node.pipeline.steps import PipelineSteps
from node.pipeline.trainer import StageTrainer
from node.state.archive import StageArchive, StageRebuilder, hand_over
from node.state.snapshots import Checkpoints, StateSync
from node.swarm.service import Resources, StatusService, Watcher
from node.swarm.session import Session
from node.training.batches import BatchSource, LocalSource, open_source
from node.training.gradients import all_devices, possible_formats
from node.training.initial_model import fetch_initial_files
from node.training.memory_estimate import Forecast
from node.training.privacy import epsilon
from node.training.rounds import BatchSteps, InnerSteps, RoundLoop, exchange_note, new_averager
from node.training.trainer import Recipe, Trainer, TrainingState
from protocol.errors import LlmNodeError, TransportError, UserError
from protocol.identity import PeerId
from protocol.manifest import Manifest, SignedManifest, fetch_manifest
from protocol.transport import Transport

logger = logging.getLogger(__name__)

DATA_TIMEOUT_S = 120.0
SAVE_AGAIN_S = 10.0
"""Pause between two attempts to save the final model."""
NEW_RUN_S = 600.0
"""How often a peer asks the organiser's node whether there is a new run."""
FINAL_ROUNDS, LEAST_FINAL_S = 2, 20.0
"""Time limit of the final averaging in rounds, and its minimum in seconds. Afterwards, peers wait at most as long again
until slower ones have adopted the final model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerOptions:
    """Choices of the peer's owner.

    Args:
        name: shown on the status page.
        http: host and port at which this peer serves the status page; None for no page.
        local_data: folder with the volunteer's own text, for runs whose data is of kind `local`.
        threads: number of threads for training; 0 for one per processor core.
        max_rounds: leave after this many rounds; 0 stays until the run ends.
        device: torch device.
        memory_bytes: memory that training may use; 0 for all that is free.
        precision: the number format of matrix products: fp32, bf16, or auto for the faster one.
        sequences_at_once: see `Recipe`; 0 to choose by free memory.
        saves_memory: save memory even if there is enough (see `initial_model`).
        compiles: compile parts of the model in the background (kernels/compiled.py).
        noise: strength of the noise that protects `local_data`; 0 for none.
        age_s: seconds since the command was started; they are part of the time to the first step.
    """

    name: str = ""
    http: tuple[str, int] | None = None
    local_data: Path | None = None
    threads: int = 0
    max_rounds: int = 0
    device: str = "cpu"
    memory_bytes: int = 0
    precision: str = "auto"
    sequences_at_once: int = 0
    saves_memory: bool = False
    compiles: bool = False
    noise: float = 0.0
    age_s: float = 0.0

    def forecast(self, manifest: Manifest) -> Forecast:
        """The memory that a run needs with these choices, and that is free now."""
        return Forecast(
            manifest,
            memory_for_training(self.memory_bytes),
            self.device,
            precision=possible_formats(self.device, self.precision)[0],
            num_threads=self.threads or num_cores(),
            has_noise=self.noise > 0,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """What a peer contributed in this session."""

    rounds: int
    tokens: int
    exchanges_ok: int
    exchanges_failed: int
    sent_bytes: int
    received_bytes: int
    val_loss_start: float | None
    val_loss_end: float | None
    time_to_first_step_s: float | None
    finished: bool
    stage: int | None = None
    """The last pipeline stage that this peer trained; None if it trained the whole model."""
    agreed: bool | None = None
    """Whether this peer has the same final model as the others; None if it left before the run ended."""
    privacy: str = ""
    """A sentence about the protection of the owner's text; empty without `noise`."""
    is_replaced: bool = False
    """Whether this peer left because the organiser has started a new run."""


class Peer:
    """A peer that trains in one run.

    Args:
        signed: the run's manifest.
        resources: what the node needs on its machine.
        compute: runs all work that uses torch.
        options: choices of the owner.

    Raises:
        UserError: this machine has too little free memory.
    """

    def __init__(self, signed: SignedManifest, resources: Resources, *, compute: Compute, options: PeerOptions) -> None:
        self.manifest = signed.manifest
        self._options = options
        service_type = functools.partial(StatusService, http=options.http)
        self.session = Session.create(signed, resources, compute=compute, name=options.name, service_type=service_type)
        self.service, self.progress = self.session.service, self.session.progress
        self._forecast = options.forecast(signed.manifest)
        if problem := self._forecast.problem():
            raise problem
        self._assignment = Assignment(self.session, self._forecast)
        self._training: _Training | None = None
        self._source: BatchSource | None = None
        self._is_replaced = False
        self.service.on_heartbeat(self._look_for_new_run)

    @property
    def trainer(self) -> TrainingState | None:
        """The current training state; None before training begins."""
        return None if self._training is None else self._training.trainer

    def stop(self) -> None:
        """Leave soon. Before training has begun, cancel `run` instead."""
        assert self._training is not None
        self._is_replaced = False
        self._training.stop()

    async def run(self) -> Summary:
        """Take part in the run until it ends or this peer is stopped.

        Raises:
            UserError: the owner must fix something, such as the data folder, a damaged checkpoint or the manifest.
            TransportError: no other peer provides the data or weights that are needed to start.
        """
        self.progress.began_s = asyncio.get_running_loop().time() - self._options.age_s
        async with self.service.running():
            source, heldout = await self._open_data()
            self._source = source
            await self._assignment.choose()
            previous: int | None = None
            while True:
                if (stage := self._assignment.stage) is not None:
                    self.session.events.emit("stage", stage=stage, stages=self.manifest.pipeline.stages)
                training = self._training = _Training(self.session, self._assignment, self._options, self._forecast)
                try:
                    await training.run(source, heldout)
                except (TransportError, UserError):
                    if previous is None:
                        raise
                    # No peer provides the new stage's weights. The previous stage has a checkpoint here.
                    target, previous = previous, None
                else:
                    if training.next_stage is None:
                        break
                    target, previous = training.next_stage, self._assignment.stage
                finally:
                    if isinstance(training.trainer, Trainer):
                        training.trainer.close()
                self._training = training = None  # type: ignore[assignment]
                gc.collect()  # there may not be enough memory for the old and the new stage at once
                await self._assignment.take(target)
        return self.summary()

    def summary(self) -> Summary:
        """What this peer has contributed so far."""
        progress, total = self.progress, self.manifest.sync.total_rounds
        return Summary(
            rounds=progress.rounds_done,
            tokens=progress.session_tokens,
            exchanges_ok=progress.exchanges_ok,
            exchanges_failed=progress.exchanges_failed,
            sent_bytes=progress.traffic.sent_bytes,
            received_bytes=progress.traffic.received_bytes,
            val_loss_start=progress.first_val_loss,
            val_loss_end=progress.val_loss,
            time_to_first_step_s=progress.time_to_first_step_s,
            finished=bool(total and progress.round >= total),
            stage=self._assignment.stage,
            agreed=None if self._training is None else self._training.agreed,
            privacy=self._protection(),
            is_replaced=self._is_replaced,
        )

    async def _look_for_new_run(self) -> None:
        """Leave if there is a new run, which the same command then joins."""
        await asyncio.sleep(NEW_RUN_S)
        found = await newer_run(self.service.transport, self.manifest)
        training = self._training if self.progress.state == "training" else None
        if found is not None and training is not None and not training.is_leaving():
            self.session.events.emit("new_run", name=found.manifest.name)
            training.stop()
            self._is_replaced = True

    def _protection(self) -> str:
        if not self._options.noise or self.trainer is None or not isinstance(self._source, LocalSource):
            return ""
        inner = self.manifest.inner
        found, delta = epsilon(
            noise=self.trainer.least_noise,
            num_steps=self.trainer.tokens // (inner.step_sequences * inner.sequence_tokens),
            step_sequences=inner.step_sequences,
            num_sequences=self._source.num_sequences,
        )
        if math.isinf(found):
            return "Your text is not protected, because part of the training was without --noise."
        return f"Your text is protected with ε = {found:.2f} and δ = {delta:.1g} per sequence (docs/PRIVACY.md)."

    async def _open_data(self) -> tuple[BatchSource, Tokens]:
        deadline_s = asyncio.get_running_loop().time() + DATA_TIMEOUT_S
        while True:
            try:
                return await open_source(self.session, local_data=self._options.local_data)
            except TransportError as error:
                if asyncio.get_running_loop().time() > deadline_s:
                    raise
                self.session.events.emit("waiting_for_data", reason=str(error))
                await asyncio.sleep(1.0)
                await self.service.beat()


async def newer_run(transport: Transport, manifest: Manifest) -> SignedManifest | None:
    """The run to which the organiser's node has gone on, so that an organiser can change settings, text or model.

    None if there is none, if that node is offline, or if one of the two runs uses the volunteers' own text: then only they
    decide which run they join.
    """
    try:
        found = await fetch_manifest(transport, PeerId(manifest.organiser))
    except LlmNodeError:
        return None
    is_private = "local" in (found.manifest.data.kind, manifest.data.kind)
    is_new = found.manifest.organiser == manifest.organiser and found.manifest.run_id != manifest.run_id
    return found if is_new and not is_private else None


class _Training:
    """Trains the whole model or one stage. A peer that moves to another stage creates a new object.

    Args:
        session: the objects that all parts of the peer use.
        assignment: what to train.
        options: choices of the owner.
        forecast: the memory that is needed and free.
    """

    def __init__(self, session: Session, assignment: Assignment, options: PeerOptions, forecast: Forecast) -> None:
        self._session, self._assignment, self._options = session, assignment, options
        self._devices = all_devices(options.device)
        self._forecast = replace(forecast, device=self._devices[0])
        self._checkpoints = Checkpoints(assignment.checkpoints, compute=session.compute, events=session.events)
        self.trainer: TrainingState | None = None
        self.next_stage: int | None = None
        """The stage to move to, if training ended because that stage needs this peer more."""
        self.agreed: bool | None = None
        """Whether this peer has the same final model as the others; None if it has not trained until the run ended."""
        self._loop: RoundLoop | None = None
        self._work: asyncio.Task[None] | None = None
        """Training and final averaging."""

    def stop(self, *, next_stage: int | None = None) -> None:
        """End soon, to leave or to move to another stage. The step in progress is dropped."""
        assert self._work is not None
        self.next_stage = next_stage
        self._work.cancel()

    async def run(self, source: BatchSource, heldout: Tokens) -> None:
        """Train until the run ends, `stop` is called, or this peer must move to `next_stage`. Call this only once.

        Raises:
            UserError: the owner must fix something, such as a damaged checkpoint or the manifest.
            TransportError: no other peer provides the weights that are needed to start.
        """
        session, view = self._session, self._assignment.view
        await fetch_initial_files(session.manifest, session.service, self._assignment.stage)
        recipe = await session.compute.run(self._choose_recipe)
        trainer = self.trainer = await session.compute.run(self._new_trainer, recipe, heldout)
        trainer.tokens = session.progress.tokens  # counted over all stages that this peer has trained
        state = StateSync(session, trainer=trainer, view=view)
        rebuilder = None
        if isinstance(trainer, StageTrainer):
            session.progress.forward_s = await session.compute.run(trainer.measure_forward, recipe.formats)
            rebuilder = StageRebuilder(session, trainer)
        cursor = await state.start(self._checkpoints, rebuilder=rebuilder)
        if isinstance(trainer, Trainer):
            await session.compute.run(trainer.gradients.compare_formats, session.manifest.inner.sequence_tokens)
        steps = self._new_steps(trainer, heldout)
        watchers: list[Watcher] = [state.keep_copies]
        if isinstance(steps, PipelineSteps):
            watchers += [*steps.watchers, self._archive(state).look, self._watch_balance(steps)]

        async def after_round(round: int) -> None:
            await state.after_round(round)
            await self._save(final=False)

        def report(number: int) -> None:
            session.events.emit("compiled", functions=number)

        compiling = recipe.compiler.running(report) if recipe.compiler else contextlib.nullcontext()
        with session.service.watching(watchers), compiling:
            reads_data = not isinstance(steps, PipelineSteps) or steps.reads_data
            self._loop = RoundLoop(
                session,
                trainer=trainer,
                steps=steps,
                source=source if reads_data else None,
                view=view,
                after_round=after_round,
            )
            session.progress.state = "training"
            self._announce(trainer, recipe)
            self._work = asyncio.ensure_future(self._train(self._loop, trainer, state, cursor=cursor))
            try:
                await self._work
            except asyncio.CancelledError:
                this = asyncio.current_task()
                if this is None or this.cancelling():  # this task itself was cancelled, not only `_work`
                    raise
            finally:
                session.progress.state = "leaving" if self.next_stage is None else "joining"
                if isinstance(steps, PipelineSteps):
                    await steps.close()
                await self._save(final=True)
                state.delete_snapshots()

    def _choose_recipe(self) -> Recipe:
        """Choose how to train, from the owner's options and the free memory."""
        options, forecast, stage = self._options, self._forecast, self._assignment.stage
        torch.set_num_threads(forecast.num_threads)
        if self._devices[0].type == "cuda":
            torch.cuda.set_device(self._devices[0])  # torch chooses some of its kernels for the current card
            torch.set_float32_matmul_precision("high")  # many times faster, and precise enough for gradients
        saves_memory = options.saves_memory
        if not saves_memory and not forecast.fits(stage):
            saves_memory = True
            logger.warning("there is little free memory, so this peer saves some and trains more slowly")
        at_once = forecast.manifest.pipeline.microbatch_sequences
        if options.noise:
            at_once = 1
        elif stage is None and options.sequences_at_once:
            at_once = min(options.sequences_at_once, forecast.manifest.inner.step_sequences)
            needed, free = forecast.needed_bytes(at_once=at_once, saves_memory=saves_memory), forecast.bytes_for_steps()
            if needed > free:
                raise UserError(
                    f"--at-once {at_once} needs about {needed / 2**30:.2f} GiB of memory and {free / 2**30:.2f} GiB are "
                    "free; choose a smaller number, or leave out this option"
                )
        elif stage is None:
            at_once = forecast.sequences_at_once(saves_memory=saves_memory)
        formats = possible_formats(self._devices[0], options.precision)
        if not replace(forecast, precision=formats[-1]).fits(stage, at_once=at_once, saves_memory=saves_memory):
            formats = formats[:1]
        compiler, folder = None, self._session.folder
        if options.compiles and folder and self._devices[0].type != "mps":  # there, torch crashes with a second thread
            has_memory = functools.partial(has_memory_to_compile, limit_bytes=options.memory_bytes)
            compiler = Compiler(folder / "compiled", has_memory)
        return Recipe(
            devices=self._devices,
            formats=formats,
            sequences_at_once=at_once,
            saves_memory=saves_memory,
            keeps_mean=forecast.mean_bytes() > 0,
            noise=options.noise,
            compiler=compiler,
        )

    def _new_trainer(self, recipe: Recipe, heldout: Tokens) -> TrainingState:
        manifest, store, stage = self._session.manifest, self._session.service.store, self._assignment.stage
        if stage is None:
            return Trainer(manifest, heldout=heldout, store=store, recipe=recipe)
        device = self._options.device
        return StageTrainer(manifest, stage=stage, device=device, store=store, saves_memory=recipe.saves_memory)

    def _announce(self, trainer: TrainingState, recipe: Recipe) -> None:
        """Tell the owner how this machine trains."""
        if isinstance(trainer, StageTrainer):
            device, precision = self._options.device, trainer.worker.format
        else:
            assert isinstance(trainer, Trainer)
            device, precision = ", ".join(map(str, trainer.devices)), trainer.gradients.format.best
        self._session.events.emit(
            "training",
            round=trainer.round,
            device=device,
            precision=precision,
            optimizer=trainer.optimizer_kind,
            at_once=recipe.sequences_at_once,
            recomputes=recipe.saves_memory,
            compiles=recipe.compiler is not None,
        )

    def _new_steps(self, trainer: TrainingState, heldout: Tokens) -> InnerSteps:
        if isinstance(trainer, StageTrainer):
            steps = PipelineSteps(self._session, trainer=trainer, heldout=heldout)
            steps.enter()
            return steps
        assert isinstance(trainer, Trainer)
        return BatchSteps(trainer, self._session.compute)

    async def _save(self, *, final: bool) -> bool:
        assert self.trainer is not None
        batches = self._loop.batches if self._loop is not None else None
        return await self._checkpoints.save(self.trainer, batches, final=final)

    async def _train(self, loop: RoundLoop, trainer: TrainingState, state: StateSync, *, cursor: int | None) -> None:
        await loop.run(cursor=cursor, max_rounds=self._options.max_rounds)
        if 0 < self._session.manifest.sync.total_rounds <= trainer.round:
            await self._make_final_model(trainer, state)

    # ---- the end of a finite run

    async def _make_final_model(self, trainer: TrainingState, state: StateSync) -> None:
        """Average without training until the replicas are close to each other, then adopt the weights of one of them."""
        session, sync = self._session, self._session.manifest.sync
        self.agreed = agreed = False
        if sync.partners:
            last_round_ends_s = asyncio.get_running_loop().time() + session.clock.left_s(sync.total_rounds - 1)
            patience_s = max(FINAL_ROUNDS * sync.round_s, LEAST_FINAL_S)
            if trainers := self._assignment.view.trainers:
                session.events.emit("final_averaging", peers=len(trainers))
                await self._average_without_training(trainer, until_s=last_round_ends_s + patience_s)
                await self._measure(trainer)
                await session.service.beat()
            agreed = await state.agree_on_one_model(until_s=last_round_ends_s + 2 * patience_s, patience_s=patience_s)
            agreed = agreed or not trainer.is_shared  # a peer that never averaged with others has the only model
        loss = await self._measure(trainer)
        self.agreed = agreed
        while not await self._save(final=True):  # noqa: ASYNC110  # if the disk is full; soon only this peer may have the model
            await asyncio.sleep(SAVE_AGAIN_S)
        session.events.emit("finished", loss=loss, agreed=agreed)
        if sync.partners or isinstance(trainer, StageTrainer):  # otherwise there is no common model
            await hand_over(session, trainer)

    async def _measure(self, trainer: TrainingState) -> float | None:
        """Measure the held-out loss of the final model; None for a pipeline stage."""
        loss = await self._session.compute.run(trainer.evaluate)
        if loss is not None:
            self._session.progress.count_validation(loss, self._session.manifest.sync.total_rounds)
        return loss

    async def _average_without_training(self, trainer: TrainingState, *, until_s: float) -> None:
        session, sync, view = self._session, self._session.manifest.sync, self._assignment.view
        first = sync.total_rounds + 1
        # Averaging in pairs needs at least log2(number of peers) exchanges until every peer's weights have reached all
        # others.
        num_exchanges = 2 + math.ceil(math.log2(1 + len(view.trainers)))
        async with new_averager(session, trainer) as averager:
            for round in range(first, first + num_exchanges):
                update = await session.compute.run(functools.partial(trainer.replica.pack, round=round, tokens=1))
                results = await averager.exchange(update, candidates=view.trainers, deadline_s=until_s)
                remotes = [each.remote for each in results if each.remote is not None]
                outcome = await session.compute.run(trainer.apply, remotes)
                for result in results:
                    session.events.emit(
                        "exchange", **exchange_note(result, outcome, round=sync.total_rounds).model_dump()
                    )

    # ---- pipeline stages

    def _archive(self, state: StateSync) -> StageArchive:
        """Create the archive that stores copies of the next stage's weights, in case that stage loses all its peers."""
        assert self._assignment.stage is not None
        next_stage = (self._assignment.stage + 1) % self._session.manifest.pipeline.stages
        service = self._session.service
        archive = StageArchive(self._session.manifest, service.resources, service.directory, stages=[next_stage])
        archive.drop_others(in_use={ref.root for ref in state.held})
        return archive

    def _watch_balance(self, steps: PipelineSteps) -> Watcher:
        """Create the watcher that moves this peer to another stage if that stage needs it more."""
        balance = Balance(
            self._session.manifest,
            peer=self._session.identity.peer_id,
            stage=self._assignment.stage or 0,
            fitting=self._assignment.fitting,
        )

        async def look() -> None:
            progress, service = self._session.progress, self._session.service
            target = balance.look(service.directory.neighbourhood)
            if steps.is_left_behind:
                target = self._assignment.stage  # join the same stage again
            if target is None or self.is_leaving():
                return
            self._session.events.emit("moving", stage=self._assignment.stage, to=target)
            progress.next_stage = target  # other peers read this and do not move to the same stage
            await service.beat()
            await steps.end_of_iteration()
            if self.is_leaving():
                progress.next_stage = None
                return
            self.stop(next_stage=target)

        return look

    def is_leaving(self) -> bool:
        """Whether training ends, or the final model is being made."""
        assert self._work is not None
        return self._work.done() or self._work.cancelling() > 0 or self.agreed is not None
