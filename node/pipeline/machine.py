"""What `join` is in a run with stages: a machine that runs one stage peer (stage_peer.py) for each stage that it holds.

To the rest of the swarm, these are separate peers. So averaging, snapshots, ledgers and the ending know only peers with
one stage. They run in the machine's process, and share its compute thread and its transport.

The machine itself has no weights. It is a supervisor: it gathers facts, calls `reconcile` (controller.py), and carries out
the actions.
"""

import asyncio
import math
import shutil
import statistics
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Literal

from model.formats.checkpoint import LoadedCheckpoint, load_newest
from node.checkpoints.available_snapshots import max_lag
from node.checkpoints.joining import ended_run_error
from node.checkpoints.own_checkpoints import history_in, ledger_in
from node.computing.compute import Compute, release_freed_memory
from node.data.initial_files import fetch_initial_files
from node.limits.monitor import LimitsMonitor
from node.peer.language_model_workload import LanguageModelWorkload
from node.peer.lifecycle import PeerState, Trigger
from node.peer.options import PeerOptions
from node.peer.peer import Participant, Peer
from node.peer.summary import Summary
from node.pipeline.controller import (
    ControllerState,
    HeldStages,
    MachineFacts,
    PlanResult,
    StageAction,
    StagePhase,
    reconcile,
    remember,
)
from node.pipeline.machine_reports import MachineReports
from node.pipeline.machine_views import MachineViews
from node.pipeline.memory import StageEstimate, StageRecipes
from node.pipeline.newest_stages import NewestStages
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.links import NetworkLinks, are_links_known
from node.pipeline.planning.placement import backup_stages, fitting, plan_placement
from node.pipeline.planning.swarm_costs import measured_flops
from node.pipeline.stage_backup import StageBackup
from node.pipeline.stage_peer import StageJob, StagePeer
from node.storage.layout import RunFile
from node.swarm.missing_stages import held_stages_text, missing_stages_text
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.deadlines import (
    FORGET_FAILURE_S,
    GONE_AFTER_S,
    MARGIN_S,
    OVERDUE_S,
    REFRESH_S,
    RETRY_S,
    URGENT_BEAT_S,
    URGENT_POLL_S,
)
from protocol.errors import CheckpointError, LlmNodeError, TransportError, first_leaf
from protocol.run.multiplexing import Multiplexer
from protocol.run.records import MachineNote, MachineRecord, StageRecord, of_role, tail_of
from protocol.run.rollbacks import is_undone, same_history
from protocol.run.signed_manifest import SignedManifest
from protocol.run.stages import have_room, offers_of

UNDO_S = 2 * RETRY_S
"""A stage that cannot be saved keeps running for this long, so that the leader can undo its move."""
LATEST_SPEED_WEIGHT = 0.01
"""The weight of one heartbeat in the EMA of the machine's speed. A busy minute must not move stages."""
_PHASES = {
    PeerState.WAITING: StagePhase.WAITING,
    PeerState.TRAINING: StagePhase.TRAINING,
    PeerState.FINISHING: StagePhase.FINISHING,
}


def new_peer(
    signed: SignedManifest,
    resources: LocalResources,
    *,
    compute: Compute,
    options: PeerOptions,
    monitor: LimitsMonitor | None = None,
) -> Participant:
    """The right kind of participant for a run."""
    kind = StageMachine if signed.manifest.stages and options.script is None else Peer
    return kind(signed, resources, compute=compute, options=options, monitor=monitor)


class StageMachine(Participant):
    """A participant whose training phase is to run stage peers. `resources` must have a folder."""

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
        self.session.announcement.role = "machine"
        self.stage_peers: dict[int, StagePeer] = {}
        """By stage, the peers that are running or have done their work."""
        self.state = ControllerState()
        self._name = tail_of(self.session.run.peer)
        self._views = MachineViews(self.node, resources.folder)
        self._signed = signed
        self._folder = resources.folder / RunFile.STAGES
        for earlier in self._folder.glob(f"*/{RunFile.BLOBS}"):  # they count even if their stages do not start again
            resources.store.budget.add(BlobStore(earlier))
        self._multiplexer = Multiplexer(self.node.transport, self.node.membership)
        self._backup = StageBackup(self.node)
        self._uplink = Uplink()
        self._downloading = asyncio.Lock()
        self._links = NetworkLinks(self.node, progress=self.session.progress, uplink=self._uplink)
        self._started_at_s = self._links_known_at_s = 0.0
        """The last time at which all links were known."""
        self._starting = asyncio.Lock()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """One for each of `stage_peers`."""
        self._actions: set[tuple[StageAction, int]] = set()
        """The actions in progress, each with its stage."""
        self._retry_at_s: dict[tuple[StageAction, int], float] = {}
        self._move_failed_at_s = -math.inf
        self._hurry_until_s = 0.0
        self._saved: dict[int, int] = {}
        """The versions of the checkpoints; 0 for one from before a rollback."""
        self._has_initial_files: set[int] = set()
        self._earlier: list[tuple[int, Summary]] = []
        """The summaries of the stage peers that have been stopped."""
        self._reports = MachineReports(self.node, name=self._name)

    def _new_workload(self) -> LanguageModelWorkload:
        return LanguageModelWorkload(self.session, self._options, lifecycle=self.lifecycle, estimate_type=StageEstimate)

    @property
    def stages(self) -> list[int]:
        return sorted(self.stage_peers)

    @property
    def shown(self) -> Participant:
        return self.stage_peers[min(self.stage_peers)] if self.stage_peers else self

    @property
    def shown_state(self) -> str:
        if self.lifecycle.state is not PeerState.TRAINING:
            return super().shown_state
        return self.shown.shown_state if self.stage_peers else "waiting"

    @property
    def holds(self) -> str:
        return held_stages_text(self.manifest, self.stages)

    @property
    def why_waiting(self) -> str:
        if self.lifecycle.state is PeerState.READY:
            return super().why_waiting
        other = "The other stages are not ready yet" if self.stages else "This machine takes over if needed"
        return missing_stages_text(self.node.directory.neighbourhood.values(), self.manifest.stages) or other

    def stop(self) -> None:
        """Save all stages at once. The training phase ends when the controller has exported them."""
        self._is_stopped = True
        for peer in self.stage_peers.values():
            peer.stop()
        if self.lifecycle.state is not PeerState.TRAINING:
            super().stop()

    def summary(self) -> Summary:
        own = super().summary()
        present = [self.stage_peers[stage].summary() for stage in self.stages]
        by_stage = [*self._earlier, *zip(self.stages, present, strict=True)]
        if not present:  # a spare
            is_over = self.lifecycle.has_done_work and self._is_run_over()
            present = [replace(own, finished=is_over, agreed=is_over or None, is_approved=self.node.facts.has_ended)]
        return replace(self._reports.summary(own, present=present, by_stage=by_stage), stages=self.stages)

    # ---- one training phase

    async def _train(self) -> None:
        session = self.session
        session.announcement.offer = None
        session.announcement.num_rollbacks = self.node.facts.control.num_rollbacks
        self.state = self._views.initial_state()
        await session.compute.run(self._read_versions)
        if self.node.facts.has_ended and not self._saved:
            raise ended_run_error(self.node.facts.control)
        self._recipes = await self._workload.choose(lambda options, estimate, _: StageRecipes(options, estimate))
        self._trial_flops = await session.compute.run(self._recipes.measure_flops)
        if await self._waiting.until_started():  # before the placement, so that it is planned for all machines
            self.state = self._views.initial_state()
        # Real passes are slower than a trial. Without this, a newcomer would seem faster than equal machines.
        others = offers_of(self.node.directory.peers.values(), self.manifest.stages).values()
        self._efficiency = statistics.median([offer.efficiency for offer in others] or [1.0])
        self._started_at_s = self._links_known_at_s = asyncio.get_running_loop().time()
        # The first offer must already name the awaited stages, because a newcomer would start them at once.
        self.state = remember(self.state, self._facts(None))
        self._update_offer()
        try:
            async with self.node.on_heartbeats([*self._workload.data_and_memory_tasks(), self._measure_speed]):
                self.lifecycle.advance(Trigger.WEIGHTS_LOADED)
                self.hand_over.expect()
                session.compute.account.set_default("waiting")
                await self.lifecycle.work(self._supervise)
        finally:
            if self._is_stopped:
                super().stop()
            for peer in self.stage_peers.values():
                peer.stop()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)
            self._actions.clear()
            self._update_offer()
            self._views.save(self.state)

    async def _delete_model(self) -> None:
        for stage in self.stages:
            await self._free(stage)
        self.progress.session_tokens = self.summary().tokens  # the memory budget asks whether this machine has trained
        await super()._delete_model()

    async def _supervise(self) -> None:
        """This runs until the lifecycle cancels it."""
        await self.node.beat()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._links.run())
            # These are not heartbeat tasks, because a silent machine also delays the heartbeats.
            tasks.create_task(_repeat(self._views.drop_silent_machines, URGENT_BEAT_S))
            tasks.create_task(_repeat(self._hurry, URGENT_BEAT_S))
            tasks.create_task(_repeat(self._save_state, REFRESH_S))
            planning: asyncio.Task[PlanResult | None] | None = None
            has_announced_wish = False
            while same_history(self.node.facts.control, self.session.announcement):
                planned = None
                if planning is not None and planning.done():
                    planned = planning.result()
                    planning = None
                facts = self._facts(planned)
                before = self.state.placement, set(self.state.awaited)
                self.state, actions = reconcile(self.state, facts)
                has_announced_wish &= facts.wish is not None
                if actions.leave and facts.wish and not has_announced_wish:
                    await self.hand_over.announce()
                    # A replica may be stopping too. Its answer updates the facts, so that this machine then exports.
                    await self.hand_over.is_acknowledged(self._newest_stages())
                    has_announced_wish = True
                    continue
                if actions.leave:
                    self._leave(facts.wish)
                    break
                if actions.plan is not None and planning is None:
                    planning = tasks.create_task(self._plan(actions.plan))
                for action in actions.stages:
                    if facts.now_s >= self._retry_at_s.get(action, -math.inf):
                        self._actions.add(action)
                        tasks.create_task(self._act(*action))
                if (self.state.placement, set(self.state.awaited)) != before or facts.wish:
                    # After a change, records travel faster than with heartbeats alone, because the pipeline may be waiting.
                    self._hurry_until_s = facts.now_s + OVERDUE_S
                self._update_offer()
                if not (facts.wish or facts.is_run_over):
                    self._reports.report_changes(
                        self.state, held=self.stages, placed=self._placed, flops=self._trial_flops
                    )
                await asyncio.sleep(URGENT_POLL_S)  # no event, because the controller acts on the passing of time

    def _leave(self, wish: Literal["stop", "pause"] | None) -> None:
        if wish:
            self.hand_over.offer(self._newest_stages())
        triggers = {"stop": Trigger.OWNER_STOPPED, "pause": Trigger.LIMIT_REACHED, None: Trigger.WORK_DONE}
        self.lifecycle.advance(triggers[wish])

    def _newest_stages(self) -> NewestStages:
        node = self.node
        return NewestStages(lambda: self._facts(None), backup=self._backup, run=node.facts, directory=node.directory)

    # ---- facts

    def _facts(self, planned: PlanResult | None) -> MachineFacts:
        """Raises the error of a stage peer that has failed."""
        for task in self._tasks.values():
            if task.done():
                task.result()
        now_s = asyncio.get_running_loop().time()
        manifest = self.manifest
        own = self._update_offer()
        offers = offers_of(self.node.directory.neighbours.values(), manifest.stages)
        offers |= {} if own.is_leaving else {self._name: own}
        held = fitting(offers, self.state.placement.stages)
        machines = of_role(MachineRecord, self.node.directory.neighbourhood)
        if has_links := are_links_known(machines.values(), manifest.stages):
            self._links_known_at_s = now_s
        recipes = [peer.job.recipe for peer in self.stage_peers.values()]
        return MachineFacts(
            now_s=now_s,
            name=self._name,
            machines=self._views.read(own),
            starting=self._views.starting(),
            unnoticed_s=self._views.unnoticed_s,
            has_room=have_room([offer.memory for offer in offers.values()], manifest.stages),
            transfer_s=self._views.transfer_s(),
            microbatch_s=self._views.microbatch_s,
            origin_microbatches=manifest.pipeline.microbatches,
            backup_interval_s=max_lag(self.session.run) * self.node.facts.times.newest_s,
            time_left_s=self._time_left_s(),
            is_run_over=self._is_run_over(),
            has_bootstrap_node=bool(self.session.run.bootstrap_record),
            are_links_known=has_links or now_s >= self._links_known_at_s + MARGIN_S,
            planned=planned,
            backups=backup_stages(offers, held).get(self._name, frozenset()),
            phases=self._phases(),
            out_of_step=frozenset(stage for stage, peer in self.stage_peers.items() if peer.is_out_of_step),
            with_old_length=self._stages_with_old_length(),
            busy=frozenset(stage for action, stage in self._actions if action is not StageAction.FETCH),
            fetching=frozenset(stage for action, stage in self._actions if action is StageAction.FETCH),
            has_just_started=now_s < self._started_at_s + GONE_AFTER_S,
            has_wrong_recipe=bool(recipes and self._placed) and recipes[0] != self._recipes.cheapest(self._placed),
            wish=self._owner_request(),
            has_done_rounds=self._has_done_rounds(),
        )

    def _update_offer(self) -> MachineNote:
        running = {}
        for stage, peer in self.stage_peers.items():
            if peer.saved_version is not None:
                self._saved[stage] = peer.saved_version
            if not self._tasks[stage].done():
                running[stage] = peer.version or max(self._saved.get(stage, 0), self._backup.version(stage))
        copies = {stage: ref.ledger.num_microbatches for stage, ref in self._backup.kept.items()}
        offer = self.session.announcement.offer = MachineNote(
            memory=self._recipes.max_room,
            flops=self._trial_flops * self._efficiency * self.session.compute.duty,
            efficiency=self._efficiency,
            microbatch_s=max((peer.microbatch_s for peer in self.stage_peers.values()), default=0.0),
            running_versions=list(map(running.get, self.manifest.stages)),
            saved_versions=list(map(self._saved.get, self.manifest.stages)),
            copy_versions=list(map(copies.get, self.manifest.stages)),
            awaited=self._views.awaited(self.state),
            is_leaving=self._owner_request() is not None or self.lifecycle.state is PeerState.PAUSED,
            cannot_move=self._since_failed_move_s < FORGET_FAILURE_S,
            placement=self.state.placement,
        )
        return offer

    @property
    def _since_failed_move_s(self) -> float:
        return asyncio.get_running_loop().time() - self._move_failed_at_s

    @property
    def _placed(self) -> set[int]:
        return set(self.state.placement.stages.get(self._name, ())).intersection(self.manifest.stages)

    def _phases(self) -> dict[int, StagePhase]:
        phases = {}
        for stage, peer in self.stage_peers.items():
            if self._tasks[stage].done():
                phases[stage] = StagePhase.DONE if peer.lifecycle.has_done_work else StagePhase.STOPPED
            else:
                phases[stage] = _PHASES.get(peer.lifecycle.state, StagePhase.LOADING)
        return phases

    def _stages_with_old_length(self) -> frozenset[int]:
        """A stage peer gets the control record from this machine, up to a heartbeat later."""
        num_changes = self.node.facts.control.num_length_changes
        known = {stage: peer.node.facts.control.num_length_changes for stage, peer in self.stage_peers.items()}
        return frozenset(stage for stage in known if known[stage] < num_changes)

    def _owner_request(self) -> Literal["stop", "pause"] | None:
        if self._is_stopped:
            return "stop"
        phases = set(self._phases().values())
        is_finishing = StagePhase.FINISHING in phases or phases == {StagePhase.DONE}
        return "pause" if self._pausing.requested is not None and not is_finishing else None

    def _has_done_rounds(self) -> bool:
        max_rounds = self._options.max_rounds or math.inf
        if self.stage_peers:
            return any(peer.progress.rounds_done >= max_rounds for peer in self.stage_peers.values())
        age_s = asyncio.get_running_loop().time() - self.progress.began_s
        return max_rounds * self.session.run.round_s <= age_s and bool(self.node.directory.trainers)

    def _time_left_s(self) -> float:
        facts = self.node.facts
        is_ending = facts.ledger.is_complete or 0 < facts.total_rounds <= self.node.run_time().round + 1
        return 0.0 if is_ending else self.session.run.work_left.training_s(0.0)

    def _is_run_over(self) -> bool:
        directory = self.node.directory
        records = of_role(StageRecord, directory.departed) | directory.stage_peers
        final = {record.stage for record in records.values() if record.result is not None}
        is_unattended = not self.session.run.bootstrap_record
        return self.node.facts.has_ended or (is_unattended and final.issuperset(self.manifest.stages))

    def _read_versions(self) -> None:
        for stage in self.manifest.stages:
            self._read_checkpoint(stage)

    def _read_checkpoint(self, stage: int) -> LoadedCheckpoint | None:
        """This also corrects `_saved`, because the newest file may be damaged."""
        if (saved := load_newest(self._folder / str(stage) / RunFile.CHECKPOINTS)) is None:
            self._saved.pop(stage, None)
        else:
            is_current = not is_undone(history_in(saved), by=self.session.announcement)
            self._saved[stage] = ledger_in(saved).num_microbatches if is_current else 0
        return saved

    # ---- actions

    async def _plan(self, held: HeldStages) -> PlanResult | None:
        records = of_role(MachineRecord, self.node.directory.neighbourhood).values()
        is_complete = not set(self.manifest.stages).difference(*held.values())
        found = await plan_placement(records, self.manifest, held=held, may_move=is_complete or not any(held.values()))
        return None if found is None else PlanResult(held, found.stages, found.before_s / found.after_s)

    async def _act(self, action: StageAction, stage: int) -> None:
        match action:
            case StageAction.START:
                await self._start(stage)
            case StageAction.REJOIN:
                self.stage_peers[stage].rejoin()
            case StageAction.STOP:
                await self._stop(stage)
            case StageAction.FREE:
                await self._free(stage)
            case StageAction.EXPORT | StageAction.FETCH:
                try:
                    await (self._export(stage) if action is StageAction.EXPORT else self._fetch(stage))
                except LlmNodeError as error:
                    self._note_failure(action, stage, error)
            case StageAction.DELETE_CHECKPOINT:
                await asyncio.to_thread(shutil.rmtree, self._folder / str(stage), ignore_errors=True)
                del self._saved[stage]
            case StageAction.DELETE_COPY:
                self._backup.delete(stage)
        self._actions.remove((action, stage))

    def _note_failure(self, action: StageAction, stage: int, error: BaseException) -> None:
        now_s = asyncio.get_running_loop().time()
        self._retry_at_s[action, stage] = now_s + RETRY_S
        is_late = now_s > self.state.due_since_s.get(stage, math.inf) + MARGIN_S / 2
        if (is_late or not isinstance(error, TransportError)) and self._since_failed_move_s >= FORGET_FAILURE_S:
            self._move_failed_at_s = now_s
        text = f"Could not {action.name.lower()} stage {stage}: {error}"
        if action is StageAction.FETCH and isinstance(error, TransportError) and stage not in self.state.due_since_s:
            self.session.events.detail("snapshot_unavailable", text, stage=stage)
        else:
            self.session.events.warn("stage_failed", text, until=["training", "stage_backed_up"], stage=stage)

    async def _start(self, stage: int) -> None:
        async with self._starting:
            if self.stage_peers:  # all use the same recipe
                recipe = self.stage_peers[self.stages[0]].job.recipe
            else:
                recipe = await self.session.compute.run(self._recipes.choose, self._placed)
                self._workload.note_recipe(recipe)
            job = StageJob(
                stage=stage,
                recipe=recipe,
                machine=self.session,
                folder=self._folder / str(stage),
                uplink=self._uplink,
                multiplexer=self._multiplexer,
                backup=self._backup,
                fetch_initial_files=self._fetch_initial_files,
            )
            self.stage_peers[stage] = StagePeer(self._signed, options=self._options, job=job)
            # It is in no task group, because a cancellation could interrupt its last checkpoint. `_train` waits for it.
            self._tasks[stage] = asyncio.create_task(self._run_stage(stage))

    async def _run_stage(self, stage: int) -> None:
        try:
            await self.stage_peers[stage].take_part()
        except* TransportError as errors:
            self._note_failure(StageAction.START, stage, first_leaf(errors))

    async def _stop(self, stage: int) -> None:
        peer = self.stage_peers[stage]
        is_forced = self._owner_request() is not None or UNDO_S <= self._since_failed_move_s < FORGET_FAILURE_S
        if is_forced or await peer.save():
            await peer.wind_down()
            peer.stop()
            await asyncio.wait([self._tasks[stage]])
        else:
            self._note_failure(StageAction.STOP, stage, CheckpointError("its newest weights are not saved"))

    async def _free(self, stage: int) -> None:
        del self._tasks[stage]
        self._earlier.append((stage, self.stage_peers.pop(stage).summary()))
        await self.session.compute.run(release_freed_memory)

    async def _export(self, stage: int) -> None:
        def read() -> LoadedCheckpoint | None:
            peer = self.stage_peers.get(stage)
            return (peer.present_weights() if peer else None) or self._read_checkpoint(stage)

        await self._backup.export(stage, read, compute=self.session.compute)

    async def _fetch(self, stage: int) -> None:
        version = max(self._saved.get(stage, 0), self._backup.version(stage))
        await self._backup.fetch(stage, newer_than=version, is_backup=stage not in self._placed)
        await self._fetch_initial_files(stage)  # now, so that a takeover is quick

    async def _fetch_initial_files(self, stage: int) -> None:
        if stage not in self._has_initial_files:
            async with self._downloading:
                await fetch_initial_files(self.manifest, self.node, stage, memory_bytes=self._options.memory_bytes)
            self._has_initial_files.add(stage)

    # ---- regular tasks

    async def _hurry(self) -> None:
        if asyncio.get_running_loop().time() < self._hurry_until_s:
            await self.node.beat()

    async def _save_state(self) -> None:
        self._views.save(self.state)

    async def _measure_speed(self) -> None:
        """The passes of real micro-batches correct the trial. Their times include the rests of `--duty`."""
        measured = [
            r for r in self.node.directory.stage_peers.values() if r.machine == self.session.run.peer and r.backward_s
        ]
        if measured and StagePhase.WAITING not in self._phases().values():
            flops = measured_flops(measured, self.manifest) / self.session.compute.duty
            self._efficiency *= math.pow(flops / (self._trial_flops * self._efficiency), LATEST_SPEED_WEIGHT)


async def _repeat(function: Callable[[], Awaitable[None]], interval_s: float) -> None:
    while True:
        await asyncio.sleep(interval_s)
        await function()
