"""One training peer of a run, from joining to leaving.

    get the data ─► get the weights ─► train in rounds ─► final model

lifecycle.py has the states, and training_phase.py the last three steps. A peer that is stopped saves a checkpoint, hands over
its training (hand_over.py), and leaves. If its process is killed instead, the training since the last checkpoint is lost.
If memory runs out, the peer deletes its model and gets the weights again, with less memory (memory_budget.py).
`TrainingPhase._heartbeat_tasks` lists what it does besides its rounds.
`Participant` is the part that needs no weights. The machines of a pipeline use it too (node/pipeline/machine.py).
"""

import asyncio
import functools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace

from node.computing.compute import Compute, out_of_memory_cause, release_freed_memory
from node.data.disk_estimate import blob_budget_bytes, check_free_disk
from node.events import NodeEvent
from node.limits.monitor import LimitsMonitor
from node.peer.find_run import NewRuns
from node.peer.full_model_workload import FullModelWorkload
from node.peer.hand_over import HandOver
from node.peer.lifecycle import Lifecycle, PeerState, Trigger
from node.peer.options import PeerOptions
from node.peer.owner_view import OwnerView, OwnStanding
from node.peer.pausing import Pausing
from node.peer.script_workload import ScriptWorkload
from node.peer.summary import Summary
from node.peer.training_phase import TrainingPhase
from node.peer.waiting import Waiting
from node.peer.workload import Workload
from node.rounds.learner import Learner
from node.status.status_node import StatusNode
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback, LocalResources, SwarmNode
from protocol.deadlines import RETRY_RARELY_S
from protocol.errors import UserError, is_out_of_memory
from protocol.run.invitations import machine_of
from protocol.run.loss_scale import divergence_remedy
from protocol.run.private_streams import NotInvitedError
from protocol.run.rollbacks import same_history
from protocol.run.signed_manifest import SignedManifest

logger = logging.getLogger(__name__)


class Participant(ABC):
    """What `join` runs. It obeys its owner and the organiser, and calls `_train` for each training phase.

    Args:
        signed: the run's manifest.
        resources: what the node needs on its machine.
        compute: runs all work that uses torch.
        options: choices of the owner.
        monitor: the owner's limits, which must be `running`; None for no limits.

    Raises:
        UserError: this machine has too little free memory or disk space.
    """

    def __init__(
        self,
        signed: SignedManifest,
        resources: LocalResources,
        *,
        compute: Compute,
        options: PeerOptions,
        monitor: LimitsMonitor | None = None,
    ) -> None:
        self.manifest = signed.manifest
        self._options = options
        self.monitor = monitor
        self.session = Session.create(
            signed, resources, compute=compute, name=options.name, node_type=self._node_type()
        )
        self.node, self.progress = self.session.node, self.session.progress
        self.standing = OwnStanding(self.session)
        self.lifecycle = Lifecycle(self.session.announcement)
        self.hand_over = HandOver(self.session, self.lifecycle)
        self._workload = self._new_workload()
        if machine_of(self.session.run.peer, resources.certificate) == self.session.run.peer:  # once per machine
            check_free_disk(signed.manifest, resources.store, resources.folder)
            if self.session.run.peer != self.manifest.organiser:  # the organiser's store has the only copy of the data
                resources.store.budget.limit_to(blob_budget_bytes(self.manifest))
        self._pausing = Pausing(self.session, self.lifecycle, monitor, self._workload)
        self._waiting = Waiting(
            self.session, self.lifecycle, self._workload, is_organisers_own=options.is_organisers_own
        )
        self._last_round = self._data_end_round = 0
        """The last rounds of which the owner has been told."""
        self._new_runs = NewRuns(resources.transport, options=options, events=resources.events)
        self._exclusion: UserError | None = None
        self._is_stopped = False
        self._has_failed_to_save = False
        resources.events.listen(self._note_saving)
        for task in self._duties():
            self.node.on_heartbeat(task)

    def _node_type(self) -> Callable[..., SwarmNode]:
        owner_view = None if self.monitor is None else OwnerView(self, self.monitor)
        return functools.partial(StatusNode, http=self._options.http, owner_view=owner_view)

    @abstractmethod
    def _new_workload(self) -> Workload: ...

    @abstractmethod
    async def _train(self) -> None: ...

    def _duties(self) -> list[HeartbeatCallback]:
        """What runs after each heartbeat, also between the training phases."""
        return [self._poll_for_new_run, self._obey_control, self.standing.poll]

    @property
    def learner(self) -> Learner | None:
        """The current learner; None while there are no weights."""
        return None

    @property
    def status_node(self) -> StatusNode:
        """The node with the run's history. A stage peer has none, so ask its machine."""
        assert isinstance(self.node, StatusNode)
        return self.node

    @property
    def shown(self) -> Participant:
        """The participant whose progress the owner sees."""
        return self

    @property
    def shown_state(self) -> str:
        """The state that the owner sees."""
        return self.session.announcement.state

    @property
    def holds(self) -> str:
        """Tells the owner which part of the model is here; empty for the whole model."""
        return ""

    @property
    def why_waiting(self) -> str:
        """Explains the state "waiting" to the owner."""
        return self._waiting.text

    @property
    def why_excluded(self) -> str:
        """Why this peer may no longer take part, and the remedy; empty if it may."""
        try:
            self._check_membership()
        except UserError as error:
            return str(error)
        return "" if self._exclusion is None else str(self._exclusion)

    def stop(self) -> None:
        """Save a checkpoint, hand over and leave. The step in progress is dropped."""
        self._is_stopped = True
        self.lifecycle.advance(Trigger.OWNER_STOPPED)

    async def run(self) -> Summary:
        """Take part in the run until it ends or this peer is stopped.

        Raises:
            UserError: the owner must fix something, such as the data folder or the manifest.
            TransportError: no other peer provides the data or weights that are needed to start.
        """
        self.progress.began_s = asyncio.get_running_loop().time() - self._options.age_s
        self.session.compute.account.add_start(self._options.age_s)
        await self.take_part()
        return self.summary()

    async def take_part(self) -> None:
        """Like `run`, for a peer that does not begin with the command."""
        async with self.node.running():
            self._check_membership()
            try:
                if await self._prepare():
                    await self._train_in_phases()
            finally:
                self.hand_over.end()
            if self._exclusion is not None:
                await self.node.control_gossip.store()  # now, so that the exclusion holds at the next start
        if self._exclusion is not None:
            raise self._exclusion
        if self.lifecycle.has_done_work or self._pausing.has_missed_end:
            await self._workload.finish()

    async def _prepare(self) -> bool:
        """Get the data; returns False if the peer leaves meanwhile."""
        while await self._pausing.wait():
            async with self.lifecycle.joining():
                await self._workload.prepare()
                return True
        return False

    async def _train_in_phases(self) -> None:
        """Train, and begin again after each pause, rollback or lack of memory."""
        while True:
            memory_problem = await self._run_phase()
            goes_on = self.lifecycle.advance(Trigger.OUT_OF_MEMORY if memory_problem else Trigger.CHECKPOINT_SAVED)
            if not goes_on and self.lifecycle.state is not PeerState.PAUSED:
                await self.hand_over.wait()
                return
            await self._delete_model()
            if memory_problem:
                self._workload.count_memory_failure(memory_problem)
                logger.warning("%s; this peer continues from its checkpoint with less memory", memory_problem)
            if not await self._hand_over_in_pause():
                return
            self.session.announcement.snapshots = ()  # they are of the previous learner
            await self.node.beat()

    async def _hand_over_in_pause(self) -> bool:
        """Returns like `Pausing.wait`. The hand-over ends with the pause, because the peer then trains on."""
        async with asyncio.TaskGroup() as tasks:
            handing_over = tasks.create_task(self.hand_over.wait())
            if goes_on := await self._pausing.wait():
                handing_over.cancel()
        self.hand_over.end()
        return goes_on

    async def _run_phase(self) -> str:
        """Run one training phase. If memory runs out, this returns the cause, and else an empty string."""
        try:
            async with self.lifecycle.joining():
                await self._train()
        except Exception as error:  # raised again unless memory ran out
            if not is_out_of_memory(error):
                raise
            return out_of_memory_cause(error)
        return ""

    async def _delete_model(self) -> None:
        """There may not be enough memory for two models, and in a pause the owner may need the GPU."""
        await self._workload.release()
        await self.session.compute.run(release_freed_memory)

    def _note_saving(self, event: NodeEvent) -> None:
        if event.name in ("checkpoint_failed", "checkpoint_saved"):
            self._has_failed_to_save = event.name == "checkpoint_failed"

    def summary(self) -> Summary:
        """What this peer has contributed so far."""
        progress = self.progress
        return Summary(
            rounds=progress.rounds_done,
            tokens=progress.session_tokens,
            exchanges_ok=progress.exchanges_ok,
            exchanges_failed=progress.exchanges_failed,
            sent_bytes=progress.traffic.sent_bytes,
            received_bytes=progress.traffic.received_bytes,
            heldout_loss_start=progress.first_heldout_loss,
            heldout_loss_end=progress.heldout_loss,
            time_to_first_step_s=progress.time_to_first_step_s,
            time_s=self.session.compute.account.totals_s(),
            finished=False,
            initial_loss=progress.initial_loss,
            loss_unit=self.manifest.loss_unit,
            evaluation_set=progress.local_set or self.manifest.evaluation_set,
            unit=self.manifest.unit,
            privacy=self._workload.privacy(),
            divergence=divergence_remedy(self.manifest) if progress.has_diverged else "",
            hand_over_problem=self.hand_over.problem,
            has_failed_to_save=self._has_failed_to_save,
            is_stopped=self._is_stopped,
            is_replaced=self.lifecycle.state is PeerState.FOLLOWING,
            is_out_of_quota=self.lifecycle.state is PeerState.OUT_OF_QUOTA,
            has_missed_end=self._pausing.has_missed_end or self.session.run.facts.has_ended,
        )

    async def _poll_for_new_run(self) -> None:
        """Leave if there is a new run that this peer may follow. The same command then joins it."""
        await asyncio.sleep(RETRY_RARELY_S)
        if (found := await self._new_runs.find(self.manifest)) and self.lifecycle.advance(Trigger.NEW_RUN_FOUND):
            text = f"The organiser has started a new run: {found.manifest.name}. Saving, then joining it"
            self.session.events.info("new_run", text, name=found.manifest.name)

    async def _obey_control(self) -> None:
        """Act on the organiser's changes to the control record."""
        control, events = self.session.run.facts.control, self.session.events
        try:
            self._check_membership()
        except UserError as error:
            if self.lifecycle.advance(Trigger.EXCLUDED):
                self._exclusion = error
            return
        organiser_has = "You have" if self._options.is_organisers_own else "The organiser has"
        if not same_history(control, self.session.announcement):
            if self.lifecycle.advance(Trigger.ROLLED_BACK):
                round = control.reached_round
                text = f"{organiser_has} rolled the run back; continuing from the model of round {round}"
                events.info("rollback", text, round=round)
        elif control.last_round != self._last_round:
            self._last_round = control.last_round
            if control.last_round:
                text = f"{organiser_has} set the run to end after {control.last_round} rounds; the learning rate decays until then"
                events.info("end_announced", text, total_rounds=control.last_round)
        elif self.session.run.facts.data_end_round != self._data_end_round:
            is_known = self._data_end_round > 0
            self._data_end_round = self.session.run.facts.data_end_round
            if self._data_end_round:
                # The text has no number of rounds, because a peer may still propose a smaller one.
                text = "" if is_known else "The run has reached its length, and is finishing"
                events.info("length_reached", text, total_rounds=self.session.run.facts.total_rounds)

    def _exceeds_privacy(self) -> bool:
        """Whether the run needs steps that this peer may not take. If it is about to end, the peer stays for the final model."""
        run = self.session.run
        is_ending = run.facts.ledger.is_used_up or run.is_over(self.progress.round + 1)
        return self._workload.is_privacy_spent and self.lifecycle.state is PeerState.TRAINING and not is_ending

    def _check_membership(self) -> None:
        self.session.run.facts.control.check_understood()
        if problem := self.node.membership.problem(self.session.run.peer, self.node.resources.certificate):
            raise NotInvitedError(problem, has_credit=self.shown.session.announcement.credit.tokens > 0)
        if self._exceeds_privacy():
            raise UserError(
                "this peer has trained for the run's whole original length, and more steps would raise your ε, so with "
                f"--noise it stops here; to train more, ask for a new run. {self._workload.privacy()}".strip()
            )


class Peer(Participant):
    """A participant that trains weights."""

    _phase: TrainingPhase | None = None

    def _new_workload(self) -> Workload:
        """Raises UserError if a script joins the run of a language model, or `llm-node join` a custom run."""
        if self._options.script is None:
            return FullModelWorkload(self.session, self._options, lifecycle=self.lifecycle)
        if self.manifest.kind != "custom":
            raise UserError(f"{self.manifest.name} trains a language model of llm-node; take part with `llm-node join`")
        return ScriptWorkload(self.session, self._options.script)

    @property
    def learner(self) -> Learner | None:
        return None if self._phase is None else self._phase.learner

    async def _train(self) -> None:
        self._phase = TrainingPhase(
            self.session,
            workload=self._workload,
            lifecycle=self.lifecycle,
            max_rounds=self._options.max_rounds,
            pausing=self._pausing,
            hand_over=self.hand_over,
        )
        await self._phase.run(self._waiting)

    async def _delete_model(self) -> None:
        self._phase = None
        await super()._delete_model()

    def summary(self) -> Summary:
        summary = super().summary()
        if self._phase is None or (outcome := self._phase.outcome) is None:
            return summary
        return replace(
            summary,
            finished=outcome.is_finished,
            agreed=outcome.is_common,
            is_approved=outcome.is_approved,
            little_change=self._workload.little_change() if outcome.is_finished else "",
            has_missed_end=summary.has_missed_end and not outcome.is_finished,
        )
