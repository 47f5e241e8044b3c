"""One training phase, with one learner: load its weights, run the rounds, and make the final model.

A peer begins a new training phase after each pause, rollback or lack of memory.
"""

import asyncio
from collections.abc import Iterator

from node.checkpoints.available_snapshots import AvailableSnapshots
from node.checkpoints.catching_up import CatchUp
from node.checkpoints.joining import Start
from node.checkpoints.own_checkpoints import Checkpoints
from node.checkpoints.sharing import Sharing
from node.checkpoints.snapshots import Snapshots
from node.checkpoints.spare_weights import SpareWeights
from node.computing.compute import out_of_memory_cause
from node.peer.ending import Ending, RunOutcome, report_end
from node.peer.ending_machine import EndingStep
from node.peer.ending_storage import EndingStorage
from node.peer.hand_over import HandOver
from node.peer.lifecycle import Lifecycle, PeerState, Trigger
from node.peer.pausing import Pausing
from node.peer.waiting import Waiting
from node.peer.workload import Workload
from node.rounds.divergence import LossHistory, report_divergence
from node.rounds.learner import Learner
from node.rounds.loop import RoundLoop
from node.rounds.training_state import TrainingState
from node.storage.layout import RunFile
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback
from protocol.deadlines import RETRY_S
from protocol.errors import OutOfMemoryError, UserError
from protocol.run.rollbacks import same_history


class TrainingPhase:
    """The training with one learner of `workload`.

    Args:
        lifecycle: the peer's state, which tells this object when to stop.
        max_rounds: see `RoundLoop`.
    """

    _rounds: RoundLoop
    """Set once the weights are loaded."""

    def __init__(
        self,
        session: Session,
        *,
        workload: Workload,
        lifecycle: Lifecycle,
        pausing: Pausing,
        hand_over: HandOver,
        max_rounds: int,
    ) -> None:
        self._session = session
        self._workload = workload
        self._lifecycle = lifecycle
        self._pausing = pausing
        self._hand_over = hand_over
        self._max_rounds = max_rounds
        self._checkpoints = Checkpoints(
            session.folder / RunFile.CHECKPOINTS,
            facts=session.run.facts,
            compute=session.compute,
            events=session.events,
            num_parts=len(session.manifest.parts),
        )
        self.learner: Learner | None = None
        """None until its weights are loaded."""
        self.outcome: RunOutcome | None = None
        """How the run has ended for this peer; None if it has not trained until then."""
        self._num_length_changes = 0
        """The control record's number of length changes when the last round was done."""

    async def run(self, waiting: Waiting) -> None:
        """Train until the run ends or the lifecycle says so, then save a checkpoint and offer the weights. Call this once.

        Raises:
            OutOfMemoryError: memory ran out. It may be inside an exception group.
            UserError: the owner must fix something, such as a damaged checkpoint or the manifest.
            TransportError: no other peer provides the weights that are needed to start.
        """
        session = self._session
        session.run.clock.stop()
        num_rollbacks = session.run.facts.control.num_rollbacks
        if not same_history(session.run.facts.control, session.announcement):
            session.announcement.num_rollbacks = num_rollbacks
            session.progress.forget_losses()
            session.progress.round = session.run.facts.control.reached_round  # until the weights are loaded
            report_divergence(
                LossHistory(), manifest=session.manifest, progress=session.progress, events=session.events
            )
        session.announcement.result = session.announcement.ending = None  # those of an earlier training phase
        learner = await self._workload.new_learner()
        learner.state.num_rollbacks = num_rollbacks
        learner.state.invitation = session.run.member.invitation
        learner.state.tokens = session.progress.tokens  # counted over all training phases
        offers = AvailableSnapshots(session.run)
        snapshots = Snapshots(learner, offers=offers, node=session.node, announcement=session.announcement)
        start = await self._workload.load_weights(snapshots, self._checkpoints)
        if await waiting.until_started() and session.run.facts.control.approved is not None:
            start = await self._workload.load_weights(snapshots, self._checkpoints)  # this peer has missed the start
        self.learner = learner
        if self._workload.may_hand_over:
            self._hand_over.expect()
        try:
            async with learner.running(start.data):
                await self._run_rounds(snapshots, start)
        except BaseException:
            self._hand_over.end()
            snapshots.release()
            raise
        finally:
            await self._try_to_save(learner.state, final=True)
        if not (self._workload.may_hand_over and await self._hand_over.offer_snapshot(snapshots)):
            self._hand_over.end()
            snapshots.release()

    async def _run_rounds(self, snapshots: Snapshots, start: Start) -> None:
        session, learner = self._session, snapshots.learner
        sharing = Sharing(
            snapshots, progress=session.progress, announcement=session.announcement, events=session.events
        )
        catch_up = CatchUp(snapshots, events=session.events, resumed_round=start.resumed_round)

        async def after_round(ended: range) -> None:
            await catch_up.after_round(ended[-1])
            await sharing.after_rounds(ended)
            times = session.run.facts.times
            if any(times.is_due(round, every_s=times.planned_s) for round in ended):
                await self._checkpoints.save(learner.state)

        spare = SpareWeights(session.folder, learner=learner, run=session.run)
        self._rounds = rounds = RoundLoop(
            session, learner=learner, after_round=after_round, on_loss=spare.keep_if_best, max_rounds=self._max_rounds
        )
        async with session.node.on_heartbeats(self._heartbeat_tasks(learner, sharing)):
            self._lifecycle.advance(Trigger.WEIGHTS_LOADED)
            session.compute.account.set_default("waiting")
            learner.report_start(session.events)
            await self._lifecycle.work(lambda: self._train(rounds, snapshots, spare))

    def _heartbeat_tasks(self, learner: Learner, sharing: Sharing) -> Iterator[HeartbeatCallback]:
        """What a peer does besides its rounds and `SwarmNode.services`. Each heartbeat starts those that are not running."""
        yield sharing.keep_copies  # of snapshots
        yield self._save_if_overdue
        yield self._pause_if_asked
        yield self._go_on_if_longer
        yield from self._workload.tasks(learner)

    async def _save_if_overdue(self) -> None:
        """The end of a round may be hours away, and a slow exchange or a download delays `after_round`."""
        if self.learner and self._lifecycle.state is PeerState.TRAINING and self._checkpoints.is_overdue():
            await self._try_to_save(self.learner.state, final=False)

    async def _pause_if_asked(self) -> None:
        """End this phase if the owner's limits ask for a pause, or the peer must stand by."""
        if self._pausing.requested is not None and self._lifecycle.state is PeerState.TRAINING:
            await self._rounds.wind_down()
            self._lifecycle.advance(Trigger.LIMIT_REACHED)

    async def wind_down(self) -> None:
        """Finish the work for which other peers wait, and begin no more exchanges."""
        if self._lifecycle.state is PeerState.TRAINING:
            await self._rounds.wind_down()

    async def _go_on_if_longer(self) -> None:
        """After the last round, begin a new phase if the ending no longer holds."""
        if self.learner:
            self._goes_on(self.learner.state)

    async def _try_to_save(self, state: TrainingState, *, final: bool) -> None:
        try:
            await self._checkpoints.save(state, final=final)
        except OutOfMemoryError as error:  # the previous checkpoint remains
            self._checkpoints.report_failure(out_of_memory_cause(error))
        except UserError as error:  # a user's script has been killed
            self._checkpoints.report_failure(str(error))

    async def _train(self, rounds: RoundLoop, snapshots: Snapshots, spare: SpareWeights) -> None:
        state = snapshots.state
        async with rounds.partners.averager:
            if not await self._workload.run_rounds(rounds, snapshots):
                return
            if not self._session.run.is_over(state.round) and rounds.has_done_max_rounds:
                return
            self._num_length_changes = self._session.run.facts.control.num_length_changes
            self._lifecycle.advance(Trigger.LAST_ROUND_DONE)
            if self._goes_on(state):
                return
            self.outcome = RunOutcome()  # in case the owner stops this peer now
            ending = Ending(
                self._session,
                snapshots=snapshots,
                rounds=rounds,
                start=EndingStep.LAST_ROUND_DONE,
                storage=EndingStorage(
                    self._session, learner=snapshots.learner, spare=spare, save=lambda: self._save_final_model(state)
                ),
            )
            await ending.run(until=EndingStep.READY)
        await self._save_final_model(state)
        await ending.run()
        if self._goes_on(state):
            return
        self.outcome = ending.outcome()
        if self.outcome.is_approved:
            await self._session.compute.run(spare.delete_best)
        progress = self._session.progress
        loss = progress.heldout_loss if progress.local_set else ending.loss
        report_end(self._session.events, self.outcome, loss=loss, sees_all=not ending.facts().has_buckets)

    def _goes_on(self, state: TrainingState) -> bool:
        """Begin a new training phase if the ending no longer holds; returns whether it does.

        The weights may lack the training of a peer that is gone. Or the organiser has changed the length. No result
        is finished after that, even if the new length is already reached.
        """
        run = self._session.run
        holds = run.is_over(state.round) and run.facts.control.num_length_changes == self._num_length_changes
        goes_on = not holds and self._lifecycle.advance(Trigger.RUN_GOES_ON)
        if goes_on:
            self.outcome = None
        return goes_on

    async def _save_final_model(self, state: TrainingState) -> None:
        """This waits while the disk is full, because soon only this peer may have the model."""
        while not await self._checkpoints.save(state, final=True):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
