"""A peer whose model is trained by a user's script."""

from node.data.work_unit_choice import WorkUnitChoice
from node.learners.script.channel import ScriptChannel
from node.learners.script.custom_weights import fetch_custom_weights, initial_weights
from node.learners.script.script_learner import ScriptLearner
from node.peer.workload import Workload
from node.rounds.learner import Learner
from node.swarm.session import Session
from protocol.errors import UserError


class ScriptWorkload(Workload):
    """The custom model of the run's manifest.

    Raises:
        UserError: the run has no custom model.
    """

    def __init__(self, session: Session, channel: ScriptChannel) -> None:
        if session.manifest.custom is None:
            raise UserError(
                f"{session.manifest.name} trains a language model of llm-node; take part with `llm-node join`"
            )
        self._session = session
        self._channel = channel
        self._learner: ScriptLearner | None = None

    async def new_learner(self) -> Learner:
        session = self._session
        await fetch_custom_weights(session.manifest, session.service)
        flat = await session.compute.run(initial_weights, session.manifest, session.service.store)
        choice = WorkUnitChoice(session.run, heartbeat_s=session.service.heartbeat_s)
        self._learner = await session.compute.run(
            ScriptLearner, flat, channel=self._channel, choice=choice, compute=session.compute
        )
        return self._learner

    async def release(self) -> None:
        self._learner = None

    async def finish(self) -> None:
        if self._learner is None:
            raise UserError("the run has ended while this peer was paused; ask its organiser for the final model")
        await self._session.compute.run(self._learner.finish)
