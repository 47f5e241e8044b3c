"""The invariant `shifts`: a trusted peer that is stopped hands over the training that no other node has.

    shifts/silent     It leaves with such training, and does not tell its owner.
    shifts/gives_up   It leaves with such training, although no node has a fault, and its weights are good.
    shifts/ignored    The next peer trains on from older and worse weights than those that were handed over.

Weights are compared by the steps that really went into them (facts.py). A machine of a pipeline is judged here only if
it is the last one. stage_weights.py judges the stages that other machines take over.
"""

from collections.abc import Callable

from node.rounds.training_state import TrainingState
from tests.faults.facts import Life, Steps, Weights, stage_of
from tests.faults.machines import patch
from tests.faults.runs import ROUND_S, true_loss
from tests.faults.story import ORGANISER_NAME
from tests.faults.world import StoryWorld

HEALTHY_S = 20.0
"""After a fault, the records of a node may be out of date for this long."""
GOSSIP_PERIODS = 5
"""A peer that goes on training may lack the steps of this many periods."""


class ShiftReferee:
    """It patches this process for good, so create it after `watch_weights`."""

    def __init__(self, world: StoryWorld, *, report: Callable[[str, str], None]) -> None:
        self._world = world
        self._history = world.history
        self._report = report
        patch(TrainingState, "count_step", self._count_step)

    def judge_stop(self, life: Life) -> None:
        """Call this when a peer has ended with a summary."""
        assert life.summary is not None
        world = self._world
        is_healthy = life.healthy_at_stop_s > HEALTHY_S
        can_judge = not world.peers_running or (is_healthy and not world.manifest.stages)
        if not (life.is_stopped and life.is_trusted and can_judge) or world.control.has_ended:
            return
        problem = life.summary.hand_over_problem
        for trainer in life.trainers:
            if trainer.learner is None or trainer.session.run.is_over((state := trainer.learner.state).round):
                continue
            if state.num_rollbacks != world.control.num_rollbacks or (num_lost := self._num_unshared(state)) <= 1:
                continue
            text = f"{life.name} leaves with {num_lost} steps that no other node has"
            has_whole_model = len(life.trainers) == len(world.manifest.parts)
            if not problem and (is_healthy or self._has_been_alone(life)):
                self._report("shifts/silent", text)
            elif is_healthy and has_whole_model and "failed the bootstrap node's check" not in problem:
                self._report("shifts/gives_up", f"{text}: {problem}")

    def _has_been_alone(self, life: Life) -> bool:
        """Then no outdated record can have told it that another node has its training."""
        names = {other.name for other in self._history.lives}
        return names == {life.name, ORGANISER_NAME} and not self._world.num_lost_homes[ORGANISER_NAME]

    def _num_unshared(self, state: TrainingState) -> int:
        """By how many steps these weights are ahead of those of all other nodes."""
        world, history = self._world, self._history
        own = history.steps_of(state)
        gossip_s = GOSSIP_PERIODS * len(state.replica.slices) * ROUND_S
        old = Steps(step for step in own if history.steps[step].at_s < world.loop.true_s - gossip_s)
        trainers = [peer for life in world.running.values() if life.is_trusted for peer in life.trainers]
        leads = [len(old) - len(history.steps_of(peer.learner.state)) for peer in trainers if peer.learner]
        return min([len(own) - len(self._steps_in(world.organisers_model(), like=state)), *leads])

    def _steps_in(self, model: Weights | None, *, like: TrainingState) -> Steps:
        steps = Steps().union(*self._history.steps_in(model or {}))
        return Steps(step for step in steps if self._history.steps[step].stage == stage_of(like))

    def _count_step(self, original: Callable[..., None], state: TrainingState, tokens: int, **counts: int) -> None:
        if state not in self._history.last_steps and not self._world.manifest.stages:
            self._judge_start(state)
        original(state, tokens, **counts)

    def _judge_start(self, state: TrainingState) -> None:
        world = self._world
        if len(world.peers_running) != 1 or state.num_rollbacks != world.control.num_rollbacks:
            return
        life = world.running[world.peers_running[0]]
        age_s = world.loop.true_s - life.began_s
        is_healthy = world.healthy_s(life.name) >= age_s and world.healthy_s(ORGANISER_NAME) > age_s + HEALTHY_S
        last = [other for other in self._history.lives if other.name != ORGANISER_NAME and other is not life][-1:]
        follows = any(
            other.is_stopped and other.ended_s is not None and other.ended_s <= life.began_s for other in last
        )
        if not (is_healthy and follows) or (model := world.organisers_model()) is None:
            return
        own = self._history.steps_of(state)
        handed_over = self._steps_in(model, like=state)
        is_older = own < handed_over and len(handed_over - own) > 1
        if is_older and true_loss(world.run, model) < true_loss(world.run, state.flat.views(state.result)):
            self._report("shifts/ignored", f"{life.name} starts without {len(handed_over - own)} handed-over steps")
