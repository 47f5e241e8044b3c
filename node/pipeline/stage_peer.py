"""A peer that trains one stage of a language model. Its machine starts and stops it (machine.py)."""

import asyncio
import functools
import hashlib
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from model.data.shards import Tokens
from model.formats.checkpoint import LoadedCheckpoint
from model.training.initial_model import decode_stage, initial_model
from model.training.recipe import Recipe
from node.checkpoints.joining import Joining, Start
from node.checkpoints.own_checkpoints import Checkpoints, end_in, ledger_in, notes_to_save
from node.checkpoints.snapshots import Snapshots
from node.data.batches import BatchSource
from node.peer.language_model_workload import open_data
from node.peer.lifecycle import Lifecycle, PeerState, Trigger
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.peer.workload import Workload
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.stage_trainer import StageTrainer
from node.pipeline.stage_backup import StageBackup
from node.pipeline.stage_learner import StageLearner
from node.pipeline.stage_node import StageNode
from node.pipeline.stage_rounds import StageRounds
from node.pipeline.stage_timetable import StageTimetable
from node.rounds.learner import Learner
from node.rounds.loop import RoundLoop
from node.storage.home import blobs_of
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback, LocalResources, SwarmNode
from protocol.errors import TransportError, UserError
from protocol.identity import BlobId, Identity
from protocol.run.choice import WeightsStatus, choose
from protocol.run.invitations import Ticket
from protocol.run.multiplexing import Multiplexer, StageTransport
from protocol.run.records import SnapshotRef, reads_data
from protocol.run.signed_manifest import SignedManifest


@dataclass(frozen=True, slots=True, kw_only=True)
class StageJob:
    """What a stage peer gets from its machine."""

    stage: int
    recipe: Recipe
    machine: Session
    folder: Path
    uplink: Uplink
    multiplexer: Multiplexer
    backup: StageBackup
    fetch_initial_files: Callable[[int], Awaitable[None]]

    def resources(self) -> LocalResources:
        """The key of a stage peer follows from that of its machine, so it stays the same and needs no file."""
        own = self.machine.node.resources
        run = self.machine.manifest.run_id
        seed = own.identity.sign("stage-key", f"{run}/{self.stage}".encode())
        identity = Identity.generate(hashlib.sha256(seed).digest())
        invited = own.certificate
        if invited is None:  # this machine has the organiser's key
            invited = Ticket.issue(own.identity, run=run, kind="trusted").certify(own.identity.peer_id)
        certificate = invited.delegate(own.identity, to=identity)
        return LocalResources(
            identity=identity,
            certificate=certificate,
            transport=StageTransport(self.multiplexer, identity.peer_id, certificate),
            store=blobs_of(self.folder, budget=own.store.budget),
            events=own.events.with_fields(stage=self.stage),
            folder=self.folder,
            clock=own.clock,
        )


class StageJoining(Joining):
    """Loads the checkpoint or the machine's copy, whichever is newer. The machine has already waited for the newest weights."""

    def __init__(self, snapshots: Snapshots, checkpoints: Checkpoints, *, session: Session, job: StageJob) -> None:
        super().__init__(snapshots, checkpoints, announcement=session.announcement, events=session.events)
        self._job = job

    async def _load_weights(self, saved: LoadedCheckpoint | None) -> Start:
        run = self._run
        stage = self._job.stage
        start = Start()
        await self._run.directory.refresh()
        copy = self._job.backup.kept.get(stage)
        if saved and (copy is None or self._wins(saved, against=copy)):
            await self._checkpoints.restore(self._state, saved)
            run.load_weights(ledger_in(saved), end_in(saved))
            self._report_resumed()
            start = Start(resumed_round=self._state.round)
        elif copy:
            await self._load_copy(copy)
        elif not self._run.replicas and any(record.tokens for record in run.directory.stage_peers.values()):
            text = f"No machine has the weights of stage {stage}; this stage starts again from its initial weights"
            self._events.warn("stage_lost", text, stage=stage)
        self._note_missed_rounds(self._state.round, self._offers.swarm_round or 0)
        self._snapshots.delete_unheld()
        return start

    def _wins(self, saved: LoadedCheckpoint, *, against: SnapshotRef) -> bool:
        """Finished weights are always loaded. They may be the final model, and the ending compares them anyway."""
        facts = self._run.facts
        own = facts.unpublished(
            ledger_in(saved), end_in(saved), round=saved.meta["round"], status=WeightsStatus.IN_TRAINING
        )
        return own.is_finished or choose([own, facts.candidate(against)], facts.policy()).winner == own

    async def _load_copy(self, copy: SnapshotRef) -> None:
        stage = self._job.stage
        try:
            data = await asyncio.to_thread(self._job.machine.node.store.mapped, BlobId(copy.root))
        except UserError as error:
            raise TransportError("its copy is damaged, or has just been replaced") from error
        weights = await asyncio.to_thread(decode_stage, self._run.manifest, stage, data)
        await self._compute.run(self._state.adopt, weights, copy.round)
        self._run.load_snapshot(copy)
        text = f"Stage {stage} continues from a copy of round {copy.round}"
        self._events.info("stage_rebuilt", text, stage=stage, round=copy.round, num_steps=copy.ledger.num_steps)


class StageWorkload(Workload):
    """One stage of our decoder. The data and the initial weights are in the machine's store, which all stages share."""

    _source: BatchSource
    _heldout: Tokens
    """`prepare` sets `_source` and `_heldout`."""

    def __init__(self, session: Session, options: PeerOptions, *, job: StageJob, lifecycle: Lifecycle) -> None:
        super().__init__(session)
        self._lifecycle = lifecycle
        self.checkpoints: Checkpoints | None = None
        self._options = options
        self._job = job

    async def prepare(self) -> None:
        await self._job.fetch_initial_files(self._job.stage)
        await asyncio.to_thread(self._session.node.store.remove_leftovers)
        self._source, self._heldout = await open_data(self._session, self._options, node=self._job.machine.node)

    async def new_learner(self) -> Learner:
        learner = await self._session.compute.run(self._build)
        # Now, because the time limits of the first iteration depend on it.
        self._session.progress.forward_s = await self._session.compute.run(learner.trainer.measure_forward)
        return learner

    async def load_weights(self, snapshots: Snapshots, checkpoints: Checkpoints) -> Start:
        self.checkpoints = checkpoints
        return await StageJoining(snapshots, checkpoints, session=self._session, job=self._job).start()

    def _build(self) -> StageLearner:
        session = self._session
        job = self._job
        model = initial_model(session.manifest, job.stage, job.machine.node.store, recipe=job.recipe)
        trainer = StageTrainer(session.manifest, model, recipe=job.recipe)
        return StageLearner(
            trainer, session=session, source=self._source, heldout=self._heldout, uplink=self._job.uplink
        )

    def tasks(self, learner: Learner) -> Iterator[HeartbeatCallback]:
        assert isinstance(learner, StageLearner)
        if (updates := self._source.updates) is not None and reads_data(self._job.stage):
            yield updates.lost_shards.poll
            yield updates.poll
        yield learner.steps.poll_directory
        yield learner.steps.measure_speed
        yield learner.steps.update_plan

    @property
    def may_hand_over(self) -> bool:
        return False  # the machine hands over all stages together

    async def run_rounds(self, rounds: RoundLoop, snapshots: Snapshots) -> bool:
        await StageRounds(rounds, snapshots=snapshots, lifecycle=self._lifecycle).run()
        return True


class StagePeer(Peer):
    """Trains until the run ends, or until it is stopped. Pauses, rollbacks and a lack of memory are left to the machine."""

    _workload: StageWorkload

    def __init__(self, signed: SignedManifest, *, options: PeerOptions, job: StageJob) -> None:
        self.job = job
        super().__init__(signed, job.resources(), compute=job.machine.compute, options=options)
        self.progress.began_s = job.machine.progress.began_s
        self._copy_version = job.backup.version(job.stage)
        self.session.announcement.stage = job.stage
        self.session.announcement.num_rollbacks = job.machine.announcement.num_rollbacks

    def _node_type(self) -> Callable[..., SwarmNode]:
        return functools.partial(StageNode, machine=self.job.machine.node)

    def _new_workload(self) -> StageWorkload:
        return StageWorkload(self.session, self._options, job=self.job, lifecycle=self.lifecycle)

    def _duties(self) -> list[HeartbeatCallback]:
        return []

    async def take_part(self) -> None:
        async with self.node.transport:
            await super().take_part()

    @property
    def version(self) -> int | None:
        """None until the weights are loaded. Finished weights may have a lower version than the copy that they replace."""
        return None if self.learner is None else max(self.node.facts.trained.state.num_microbatches, self._copy_version)

    @property
    def saved_version(self) -> int | None:
        """The version of the last checkpoint of this training phase."""
        ledger = None if self._workload.checkpoints is None else self._workload.checkpoints.saved_ledger
        return None if ledger is None else ledger.num_microbatches

    @property
    def microbatch_s(self) -> float:
        """See `MachineNote.microbatch_s`."""
        return self.learner.microbatch_s if isinstance(self.learner, StageLearner) else 0.0

    def present_weights(self) -> LoadedCheckpoint | None:
        """Like a checkpoint, but not copied. Use them on the compute thread."""
        if (learner := self.learner) is None:
            return None
        tensors, meta = learner.state.weights_only_checkpoint()
        return LoadedCheckpoint(tensors=tensors, meta=meta | notes_to_save(self.node.facts), generation=0)

    @property
    def is_out_of_step(self) -> bool:
        """See `MachineFacts.out_of_step`."""
        if not isinstance(learner := self.learner, StageLearner):
            return False
        if self.lifecycle.state is PeerState.FINISHING:
            return StageTimetable(self.session.run, self.job.stage).has_lagging_stage
        return self.lifecycle.state is PeerState.TRAINING and learner.steps.is_left_behind

    def rejoin(self) -> None:
        """Begin a new training phase."""
        if not self.lifecycle.advance(Trigger.RUN_GOES_ON) and self.lifecycle.advance(Trigger.FELL_BEHIND):
            self.session.events.info("fell_behind", f"Stage {self.job.stage} has fallen behind, and joins again")

    async def save(self) -> bool:
        """Save a checkpoint now. Returns False if that fails."""
        checkpoints = self._workload.checkpoints
        return self.learner is None or checkpoints is None or await checkpoints.save(self.learner.state, final=True)

    async def wind_down(self) -> None:
        """Finish the iteration and the exchanges for which other peers wait."""
        if self._phase is not None:
            await self._phase.wind_down()
