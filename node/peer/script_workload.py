"""A peer whose model is trained by a user's script."""

import asyncio
from collections.abc import Iterator

from node.checkpoints.snapshots import Snapshots
from node.data.work_unit_choice import WorkUnitChoice
from node.events import NodeEvent, peer_name
from node.learners.script.channel import ScriptChannel
from node.learners.script.custom_weights import fetch_custom_weights, frozen_fingerprints, initial_weights
from node.learners.script.script_learner import ScriptLearner
from node.peer.stopped_script import StoppedScript
from node.peer.workload import Workload
from node.rounds.learner import Learner
from node.rounds.loop import RoundLoop
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback
from protocol.errors import UserError
from protocol.run.records import FullModelRecord, of_role


class ScriptWorkload(Workload):
    """The custom model of the run's manifest."""

    def __init__(self, session: Session, channel: ScriptChannel) -> None:
        super().__init__(session)
        self._channel = channel
        self._learner: ScriptLearner | None = None
        self._has_warned = False
        session.events.listen(self._note_event)

    async def new_learner(self) -> Learner:
        session = self._session
        await fetch_custom_weights(session.manifest, session.node)
        flat = await session.compute.run(initial_weights, session.manifest, session.node.store)
        frozen = await session.compute.run(frozen_fingerprints, session.manifest, session.node.store)
        choice = WorkUnitChoice(session.run, heartbeat_s=session.node.heartbeat_s)
        self._learner = await session.compute.run(
            ScriptLearner, flat, frozen=frozen, channel=self._channel, choice=choice, compute=session.compute
        )
        return self._learner

    def tasks(self, learner: Learner) -> Iterator[HeartbeatCallback]:
        yield self.compare_batches

    async def compare_batches(self) -> None:
        """Warn once if a trusted peer has begun with the same batches."""
        session = self._session
        own = session.announcement.batches_hash = int(self._channel.counters.batches_hash)
        # A public peer could copy our hash.
        trainers = of_role(FullModelRecord, session.node.directory.trusted_trainers)
        same = [peer for peer, record in trainers.items() if own and record.batches_hash == own]
        if same and not self._has_warned:
            self._has_warned = True
            name = peer_name(same[0], trainers)
            session.events.warn(
                "same_batches",
                f"This script trains on the same batches as {name}, so averaging gains nothing; shuffle the data with "
                "Swarm.sampler, or seed its random order with Swarm.seed",
                name=name,
            )

    async def run_rounds(self, rounds: RoundLoop, snapshots: Snapshots) -> bool:
        counters = self._channel.counters
        stopped = StoppedScript(self._session, snapshots=snapshots, rounds=rounds, counters=counters)
        counters.can_hand_over = True
        try:
            async with asyncio.TaskGroup() as tasks:
                training = tasks.create_task(rounds.run())
                waiting = tasks.create_task(stopped.wait_until_ending_is_due())
                await asyncio.wait((training, waiting), return_when=asyncio.FIRST_COMPLETED)
                training.cancel()
                waiting.cancel()
            if self._session.run.is_over(snapshots.state.round):
                return True
            if waiting.cancelled() and not rounds.max_rounds:
                return True  # the run has become longer after its last round
            counters.may_train = False
            await stopped.run_ending()
            return False
        finally:
            counters.can_hand_over = False

    @property
    def may_hand_over(self) -> bool:
        return not self._channel.counters.has_bad_weights

    def _note_event(self, event: NodeEvent) -> None:
        if event.name == "weights_progress":
            self._channel.counters.is_transferring = event.fields["fraction"] < 1.0

    async def release(self) -> None:
        self._learner = None

    async def finish(self) -> None:
        if self._learner is None:
            raise UserError("the run has ended while this peer was paused; ask its organiser for the final model")
        await self._session.compute.run(self._learner.finish)
