"""What `join` is in a run with stages: a machine that runs one stage peer (stage_peer.py) for each stage that it holds.

To the rest of the swarm, these are separate peers. So averaging, snapshots, ledgers and the ending know only peers with
one stage. They run in the machine's process, and share its compute thread and its transport.

The machine itself has no weights. It offers its memory and speed, keeps the data and the backups, obeys its owner and the
organiser, and follows the placement. It gives up a stage only when the next holder has averaged with it.
"""

import asyncio
import contextlib
import hashlib
import math
import shutil
import statistics
from collections.abc import Coroutine, Iterator
from dataclasses import replace
from pathlib import Path

from model.formats.checkpoint import load_newest
from model.training.recipe import Recipe
from node.checkpoints.joining import ended_run_error
from node.data.initial_files import fetch_initial_files
from node.limits.monitor import LimitsMonitor
from node.peer.language_model_workload import LanguageModelWorkload
from node.peer.lifecycle import PeerState, Trigger
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.peer.summary import Summary
from node.pipeline.memory import StageEstimate, StageRecipes
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.links import NetworkLinks
from node.pipeline.placement_gossip import PlacementGossip
from node.pipeline.planning.swarm_costs import measured_flops
from node.pipeline.stage_backup import StageBackup
from node.pipeline.stage_peer import StageJob, StagePeer
from node.runtime.compute import Compute, release_freed_memory
from node.runtime.home import blobs_of
from node.swarm.missing_stages import held_stages_text, missing_stages_text
from node.swarm.swarm_node import HeartbeatCallback, LocalResources
from protocol.blobs.store import BlobDamagedError
from protocol.errors import TransportError, UserError, first_leaf
from protocol.identity import BlobId, Identity
from protocol.run.invitations import Ticket
from protocol.run.multiplexing import Multiplexer, StageTransport
from protocol.run.records import MIN_EFFICIENCY, MachineNote, PeerRecord, tail_of
from protocol.run.signed_manifest import SignedManifest
from protocol.run.stages import lacks_training, missing_stages, offers_of

POLL_INTERVAL_S = 1.0
RETRY_S = 10.0
LATEST_SPEED_WEIGHT = 0.01
"""The weight of one heartbeat in the EMA of the machine's speed. A busy minute must not move stages."""


def new_peer(
    signed: SignedManifest,
    resources: LocalResources,
    *,
    compute: Compute,
    options: PeerOptions,
    monitor: LimitsMonitor | None = None,
) -> Peer:
    """The right kind of `Peer` for a run."""
    kind = StageMachine if signed.manifest.stages and options.script is None else Peer
    return kind(signed, resources, compute=compute, options=options, monitor=monitor)


class StageMachine(Peer):
    """A peer whose training phase is to run stage peers. `resources` must have a folder."""

    _workload: LanguageModelWorkload
    _recipes: StageRecipes
    _trial_flops: float
    _efficiency: float
    """The recipes and the speed are set at the start of each training phase. See `MachineNote.efficiency`."""

    def __init__(
        self,
        signed: SignedManifest,
        resources: LocalResources,
        *,
        compute: Compute,
        options: PeerOptions,
        monitor: LimitsMonitor | None = None,
    ) -> None:
        super().__init__(signed, resources, compute=compute, options=options, monitor=monitor)
        assert resources.folder is not None
        self.session.announcement.role = "machine"
        self.stage_peers: dict[int, StagePeer] = {}
        """By stage, the peers that are running or have done their work."""
        self.placement = PlacementGossip(self.node)
        self._signed = signed
        self._folder = resources.folder / "stages"
        self._multiplexer = Multiplexer(self.node.transport, self.node.membership)
        self._backup = StageBackup(
            self.manifest, resources, self.node.directory, control=lambda: self.node.facts.control
        )
        self._uplink = Uplink()
        self._links = NetworkLinks(self.session, self._uplink)
        self._downloading = asyncio.Lock()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._recipe: Recipe | None = None
        """All stage peers use the same recipe."""
        self._unplaced: dict[int, tuple[float, int]] = {}
        """The stages that are being handed over: the loop time at which that began, and our `exchanges_ok` at that time."""
        self._has_initial_files: set[int] = set()
        self._earlier: list[Summary] = []
        """The summaries of the stage peers that have been stopped."""
        self._reported: dict[str, str] = {}

    def _new_workload(self) -> LanguageModelWorkload:
        return LanguageModelWorkload(self.session, self._options, lifecycle=self.lifecycle, estimate_type=StageEstimate)

    @property
    def stages(self) -> list[int]:
        return sorted(self.stage_peers)

    @property
    def shown(self) -> Peer:
        return self.stage_peers[min(self.stage_peers)] if self.stage_peers else self

    def summary(self) -> Summary:
        own = super().summary()
        present = [self.stage_peers[stage].summary() for stage in self.stages]
        if not present:  # a spare
            is_over = self.lifecycle.has_done_work and self._is_run_over()
            present = [replace(own, finished=is_over, agreed=is_over or None, is_handed_over=self.node.facts.has_ended)]
        parts = [*self._earlier, *present]
        is_finished = all(each.finished for each in present)
        # The stages of a machine train on the same tokens, so only the one with the most counts.
        by_stage = ([each for each in parts if each.stages == [stage]] for stage in self.manifest.stages)
        longest = max(by_stage, key=lambda some: sum(each.tokens for each in some))
        return replace(
            present[0],
            stages=self.stages,
            rounds=sum(each.rounds for each in longest),
            tokens=sum(each.tokens for each in longest),
            exchanges_ok=sum(each.exchanges_ok for each in parts),
            exchanges_failed=sum(each.exchanges_failed for each in parts),
            finished=is_finished,
            agreed=present[0].agreed and all(each.agreed for each in present),
            is_handed_over=all(each.is_handed_over for each in present),
            is_stopped=own.is_stopped,
            is_replaced=own.is_replaced,
            is_out_of_quota=own.is_out_of_quota,
            has_missed_end=own.has_missed_end and not is_finished,
        )

    # ---- one training phase

    async def _train(self) -> None:
        session = self.session
        session.announcement.num_rollbacks = self.node.facts.control.num_rollbacks
        if self.node.facts.has_ended and not self._saved_stages():
            raise ended_run_error(self.node.facts.control)
        self._recipes = await self._workload.choose(StageRecipes)
        self._trial_flops = await session.compute.run(self._recipes.measure_flops)
        # Real passes are slower than a trial. Without this, a newcomer would seem faster than equal machines.
        others = offers_of(self.node.directory.peers.values(), self.manifest.stages).values()
        self._efficiency = statistics.median([offer.efficiency for offer in others] or [1.0])
        await self._back_up_if_room_has_shrunk()
        self._update_offer()
        async with self.node.on_heartbeats(self._machine_tasks()):
            self.lifecycle.advance(Trigger.WEIGHTS_LOADED)
            session.compute.account.set_default("waiting")
            await self.lifecycle.work(self._supervise)

    def _machine_tasks(self) -> Iterator[HeartbeatCallback]:
        yield from self._workload.tasks()
        yield self._keep_backups
        yield self._measure_speed
        yield self._pause_if_asked

    async def _supervise(self) -> None:
        await self.node.beat()
        async with asyncio.TaskGroup() as tasks:
            gossip = [*map(tasks.create_task, (self._gossip(), self._watch_machines(), self._links.run()))]
            try:
                while not self._is_done():
                    await self._follow_placement(tasks)
                    self._report()
                    await asyncio.sleep(POLL_INTERVAL_S / 2)
            finally:
                for peer in self.stage_peers.values():
                    peer.session.announcement.state = "leaving"
            for task in [*gossip, *self._tasks.values()]:
                task.cancel()

    async def _gossip(self) -> None:
        """Records travel faster than with heartbeats alone, while the whole pipeline waits for a takeover."""
        hurry_until_s = 0.0
        while True:
            now_s = asyncio.get_running_loop().time()
            known = self.placement.newest
            await self.placement.update()
            self._update_offer()
            if self.placement.newest != known:
                hurry_until_s = now_s + RETRY_S
            if now_s < hurry_until_s:
                await self.node.beat()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _watch_machines(self) -> None:
        """This is not a heartbeat task, because a silent machine also delays the heartbeats."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.placement.drop_silent_machines()

    def _update_offer(self) -> None:
        self.session.announcement.offer = MachineNote(
            memory=self._recipes.most_room,
            flops=max(self._trial_flops * self._efficiency * self.session.compute.duty, 1.0),
            efficiency=min(max(self._efficiency, MIN_EFFICIENCY), 1 / MIN_EFFICIENCY),
            saved=sorted({*self._saved_stages(), *self._tasks}),
            copies=self._backup.stages,
            placement=self.placement.newest,
        )

    def _is_done(self) -> bool:
        if not self._tasks:
            age_s = asyncio.get_running_loop().time() - self.progress.began_s
            has_done_rounds = 0 < self._options.max_rounds * self.session.run.round_s <= age_s
            is_over = self._is_run_over() or (has_done_rounds and bool(self.node.directory.trainers))
            return self._is_spare() and is_over
        done = [task.done() for task in self._tasks.values()]
        return all(done) or (any(done) and self._options.max_rounds > 0 and self._is_waiting())

    def _is_spare(self) -> bool:
        return self.placement.name in self.placement.newest.stages and not self.placement.own_stages

    def _is_run_over(self) -> bool:
        directory = self.node.directory
        final = {r.stage for r in [*directory.departed.values(), *directory.peers.values()] if r.result is not None}
        is_unattended = not self.session.run.bootstrap_record
        return self.node.facts.has_ended or (is_unattended and final.issuperset(self.manifest.stages))

    def _is_waiting(self) -> bool:
        return any(peer.session.announcement.state == "waiting" for peer in self.stage_peers.values())

    async def _delete_model(self) -> None:
        await self._stop(set(self._tasks))
        self.progress.session_tokens = self.summary().tokens  # the memory budget asks whether this machine has trained
        await super()._delete_model()

    # ---- starting and stopping stage peers

    async def _follow_placement(self, tasks: asyncio.TaskGroup) -> None:
        await self._end_handovers()
        await self._give_up_idle_stages()
        if self._is_waiting():  # the run goes on, although some stages had finished
            await self._stop({stage for stage, task in self._tasks.items() if task.done()})
        wanted = set(self._tasks)
        placed = self.placement.own_stages
        for stage in sorted(placed - wanted):
            # It may have to wait for the room of another stage, or for the weights of its last holder.
            is_coming = any(r.state == "waiting" and not self._is_placed(r) for r in self._other_peers(stage))
            if self._recipes.most_room.fits(wanted | {stage}) and not is_coming:
                wanted.add(stage)
        # A faster recipe restarts all stages, so it waits for the end of the handovers.
        keeps_recipe = wanted != placed or self._recipes.cheapest(wanted) == self._recipe
        if not wanted or (wanted == self._tasks.keys() and keeps_recipe):
            return
        recipe = await self.session.compute.run(self._recipes.choose, wanted)
        if recipe != self._recipe:
            await self._stop(set(self._tasks))
            self._recipe = recipe
        self._workload.note_recipe(recipe)
        for stage in sorted(wanted - self._tasks.keys()):
            job = StageJob(stage=stage, recipe=recipe, machine=self.session, uplink=self._uplink)
            self._tasks[stage] = tasks.create_task(self._run_stage(job))

    async def _end_handovers(self) -> None:
        """Stop and delete the stages that other machines have taken. Without a handover, that happens after a time limit."""
        now_s = asyncio.get_running_loop().time()
        limit_s = 2 * (self.manifest.sync.snapshot_interval_s + self.manifest.planned_period_s)
        extra = {*self._saved_stages(), *self._tasks} - self.placement.own_stages
        self._unplaced = {
            stage: self._unplaced.get(stage, (now_s, self._num_exchanges(stage)))
            for stage in extra
            if self._successors(stage)
        }
        taken = {
            s for s, (since_s, _) in self._unplaced.items() if self._is_handed_over(s) or now_s > since_s + limit_s
        }
        await self._stop(taken)
        for stage in taken:
            if self._successors(stage):  # stopping may have taken minutes
                await asyncio.to_thread(shutil.rmtree, self._stage_folder(stage), ignore_errors=True)

    async def _give_up_idle_stages(self) -> None:
        """Back up and stop the stages that are placed elsewhere, but cannot be handed over.

        A handover needs averaging, and peers do not average while the pipeline waits. The next machine then loads the backup.
        """
        placed = self.placement.own_stages
        lacks_room = not self._recipes.most_room.fits({*placed, *self._tasks})
        elsewhere = {stage for stages in self.placement.newest.stages.values() for stage in stages} - placed
        for stage in sorted(elsewhere & self._tasks.keys()):
            state = self.stage_peers[stage].session.announcement.state if stage in self.stage_peers else "joining"
            has_successor = any(map(self._is_placed, self._other_peers(stage)))
            if state == "joining" or (state == "waiting" and (lacks_room or not has_successor)):
                await self._back_up_own(stage)
                await self._stop({stage})

    async def _back_up_own(self, stage: int) -> None:
        if (peer := self.stage_peers.get(stage)) is not None and peer.learner is not None:
            await self._backup.keep_own(stage, peer.learner, peer.node.facts.trained.state)

    async def _back_up_if_room_has_shrunk(self) -> None:
        """If the saved stages no longer fit, other machines will need their weights."""
        compute = self.session.compute
        stages = self._saved_stages()
        if not self._recipes.most_room.fits(stages):
            for stage in stages:
                if saved := await compute.run(load_newest, self._stage_folder(stage) / "checkpoints"):
                    await self._backup.keep_saved(stage, saved, compute=compute)

    def _other_peers(self, stage: int) -> list[PeerRecord]:
        records = self.node.directory.neighbours.values()
        return [record for record in records if record.stage == stage and record.machine != self.session.run.peer]

    def _is_placed(self, record: PeerRecord) -> bool:
        return record.stage in self.placement.newest.stages.get(tail_of(record.machine), ())

    def _successors(self, stage: int) -> list[PeerRecord]:
        return [record for record in self._other_peers(stage) if record.state == "training" and self._is_placed(record)]

    def _num_exchanges(self, stage: int) -> int:
        return self.stage_peers[stage].progress.exchanges_ok if stage in self.stage_peers else 0

    def _is_handed_over(self, stage: int) -> bool:
        """Whether a successor has all training of our stage peer."""
        if (peer := self.stage_peers.get(stage)) is None or peer.lifecycle.state is not PeerState.TRAINING:
            return False
        own = peer.node.facts.trained
        num_needed = self.manifest.num_slices if self.manifest.num_partners else 0
        has_averaged = self._num_exchanges(stage) >= self._unplaced[stage][1] + num_needed
        ledgers = [record.ledger for record in self._successors(stage) if record.ledger is not None]
        return has_averaged and any(not lacks_training(each, [own.state], own.units) for each in ledgers)

    async def _stop(self, stages: set[int]) -> None:
        """Let these stage peers save their state and leave, and free their memory."""
        if not (stages := stages & self._tasks.keys()):
            return
        await self._wind_down(stages)
        for stage in stages:
            if stage in self.stage_peers:
                self.stage_peers[stage].session.announcement.state = "leaving"
            self._tasks[stage].cancel()
        await asyncio.wait([self._tasks[stage] for stage in stages])
        for stage in stages:
            del self._tasks[stage]
            if stage in self.stage_peers:
                self._earlier.append(self.stage_peers.pop(stage).summary())
        await self.session.compute.run(release_freed_memory)

    async def _wind_down(self, stages: set[int]) -> None:
        await asyncio.gather(*(peer.wind_down() for stage, peer in self.stage_peers.items() if stage in stages))

    async def _run_stage(self, job: StageJob) -> None:
        """Run a stage peer until its work is done. A failed download is repeated, because the other stages need this one."""
        while True:
            try:
                await self._run_stage_peer(job)
                return
            except* TransportError as errors:
                text = f"Could not load stage {job.stage}: {first_leaf(errors)}"
                self.session.events.warn("stage_failed", text, until=["training"], stage=job.stage)
            except* UserError:
                if not self.node.facts.has_ended:
                    raise
            self.stage_peers.pop(job.stage, None)
            if self.node.facts.has_ended:  # it was still loading then
                return
            await asyncio.sleep(RETRY_S)
            await self.session.compute.run(release_freed_memory)  # the error's traceback holds the stage's weights

    async def _run_stage_peer(self, job: StageJob) -> None:
        await self._fetch_initial_files(job.stage)
        resources = await asyncio.to_thread(self._resources, job.stage)
        peer = self.stage_peers[job.stage] = StagePeer(self._signed, resources, options=self._options, job=job)
        peer.progress.began_s = self.progress.began_s
        async with resources.transport:
            await _cancelling_once(peer.take_part())

    async def _fetch_initial_files(self, stage: int) -> None:
        if stage not in self._has_initial_files:
            async with self._downloading:
                await fetch_initial_files(self.manifest, self.node, stage, memory_bytes=self._options.memory_bytes)
            self._has_initial_files.add(stage)

    def _resources(self, stage: int) -> LocalResources:
        """The key of a stage peer follows from that of its machine, so it stays the same and needs no file."""
        own = self.node.resources
        seed = own.identity.sign("stage-key", f"{self.manifest.run_id}/{stage}".encode())
        identity = Identity.generate(hashlib.sha256(seed).digest())
        invited = own.certificate
        if invited is None:  # this machine has the organiser's key
            invited = Ticket.issue(own.identity, run=self.manifest.run_id, kind="trusted").certify(own.identity.peer_id)
        certificate = invited.delegated(own.identity, to=identity)
        store = blobs_of(self._stage_folder(stage))
        store.remove_leftovers()
        for blob in self.manifest.blobs:
            with contextlib.suppress(BlobDamagedError):  # the stage peer reports it
                store.take_from(own.store, BlobId(blob))
        return LocalResources(
            identity=identity,
            certificate=certificate,
            transport=StageTransport(self._multiplexer, identity.peer_id, certificate),
            store=store,
            events=own.events.with_fields(stage=stage),
            folder=self._stage_folder(stage),
            clock=own.clock,
        )

    def _stage_folder(self, stage: int) -> Path:
        return self._folder / str(stage)

    def _saved_stages(self) -> list[int]:
        saved = {path.parent.parent for path in self._folder.glob("*/checkpoints/*.checkpoint")}
        return [stage for stage in self.manifest.stages if self._stage_folder(stage) in saved]

    # ---- regular tasks

    async def _keep_backups(self) -> None:
        await self._backup.poll(self.placement.own_backups())
        for stage in self._backup.stages:
            with contextlib.suppress(TransportError, UserError):  # a takeover then downloads them
                await self._fetch_initial_files(stage)

    async def _measure_speed(self) -> None:
        """The passes of real micro-batches correct the trial. Their times include the rests of `--duty`."""
        measured = [
            r for r in self.node.directory.peers.values() if r.machine == self.session.run.peer and r.backward_s
        ]
        if measured and not self._is_waiting():
            flops = measured_flops(measured, self.manifest) / self.session.compute.duty
            self._efficiency *= math.pow(flops / (self._trial_flops * self._efficiency), LATEST_SPEED_WEIGHT)

    async def _pause_if_asked(self) -> None:
        is_finishing = any(peer.lifecycle.state is PeerState.FINISHING for peer in self.stage_peers.values())
        if self._pausing.wanted is not None and not is_finishing:
            await self._wind_down(set(self._tasks))
            for stage in self.stages:  # so that a takeover loses nothing
                await self._back_up_own(stage)
            self.lifecycle.advance(Trigger.LIMIT_REACHED)

    def _report(self) -> None:
        stages = self.manifest.stages
        records = self.node.directory.neighbourhood.values()
        if self._is_run_over() or any(record.result for record in records):
            return
        missing = missing_stages(records, stages)
        if self._is_news(text := missing_stages_text(records, stages), about="missing"):
            self.session.events.info("stages_missing", text, stages=missing)
        if held := sorted(self._tasks):
            text = f"This machine holds {held_stages_text(self.manifest, held)}"
        elif not missing and self._is_spare():
            text = "This machine holds no stage for now. It keeps backups, and takes over if another machine leaves"
        else:
            return
        if self._is_news(text, about="own"):
            self.session.events.info("stages", text, stages=held)

    def _is_news(self, text: str, *, about: str) -> bool:
        is_new = text not in ("", self._reported.get(about))
        self._reported[about] = text
        return is_new


async def _cancelling_once(work: Coroutine[None, None, None]) -> None:
    """Pass on only the first cancellation. A second one would interrupt the saving of the last checkpoint."""
    task = asyncio.create_task(work)
    try:
        await asyncio.shield(task)
    finally:
        task.cancel()
        while not task.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([task])
