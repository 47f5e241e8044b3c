"""The eight invariants, judged by the facts (facts.py) and by what the owners could export.

    ends        The run ends, nothing hangs or crashes, and nodes that can reach each other have one model.
    keeps       The final model is as good as the best one that a trusted peer has saved, within noise.
                Weights that no node could keep do not count if more training has made them worse.
    newest      The newest weights of a stage are never dropped (stage_weights.py).
    shifts      A peer that is stopped hands over the training that no other node has (shifts.py).
    sites       Local data is trained as often as promised, and the organiser is told of each wait (sites.py).
    trains      A run is complete only if its model has been trained on its length.
    tells       What a node tells its owner at the end is true.
    totals      No total on a status page falls (totals.py).

A violation is named after its invariant and its kind, such as `ends/crash`.
"""

import logging
import traceback
from pathlib import Path

from llm_node.cli.reports.descriptions import summary_lines
from node.peer.peer import Participant
from protocol.errors import LlmNodeError, UserError
from protocol.run.control import Control
from tests.faults.facts import HeldLoss, Life, Weights, are_same
from tests.faults.machines import is_disk_full
from tests.faults.runs import ROUND_S, STEP_TOKENS, true_loss
from tests.faults.shifts import ShiftReferee
from tests.faults.sites import SiteReferee
from tests.faults.stage_weights import StageReferee
from tests.faults.story import ORGANISER_NAME
from tests.faults.totals import TotalsReferee
from tests.faults.world import StoryWorld

LOSS_NOISE = 0.2
"""In nats. On the 160 held-out tokens of these runs, the bootstrap node itself takes a rise of 0.17 for noise."""
TRAINED_FRACTION = 0.9
"""The part of a length in tokens that must be trained. Besides, each learner may drop the step that is in
progress when it stops."""
TIME_FRACTION = 0.5
"""The part of a length in seconds that must be trained. The run's clock goes on for a while after the last peer
has vanished."""
SETTLE_S = 30.0
"""This long after the last fault, nodes must have found each other again."""


class Referee(logging.Handler):
    """Judges each node when it ends, and the run after the story. As a handler, it sees the errors that nodes only log."""

    def __init__(self, world: StoryWorld) -> None:
        super().__init__(logging.WARNING)
        self.violations: dict[str, str] = {}
        """The first one of each kind."""
        self._world = world
        self._history = world.history
        self._shifts = ShiftReferee(world, report=self._report)
        TotalsReferee(world, report=self._report)
        if world.manifest.stages:
            StageReferee(world, report=self._report)
        self._sites = SiteReferee(world, report=self._report) if world.manifest.has_local_data else None
        if self._sites is not None:
            world.on_second = self._sites.judge_second

    def emit(self, record: logging.LogRecord) -> None:
        self._world.note(f"    warning: {record.getMessage()}")
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and not (isinstance(error, UserError) and is_disk_full()):  # that one names its remedy
            self.report_crash("a background task", error)

    def report_crash(self, name: str, error: BaseException) -> None:
        error = _leaves(error)[0]
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "/lib/python" not in frame.filename]
        places = " < ".join(f"{Path(frame.filename).name}:{frame.lineno}" for frame in frames[::-1][:4])
        self._report("ends/crash", f"{name}: {type(error).__name__}: {error} at {places}")

    def judge_node(self, life: Life) -> None:
        """Call this when a node has ended."""
        for error in (leaf for raised in life.errors for leaf in _leaves(raised)):
            self._world.note(f"    {life.name} fails: {error}")
            self._judge_error(life, error)
        if life.summary is None or life.peer is None:
            return
        words = " ".join(summary_lines(life.summary)[1:])
        self._world.note(f"    {life.name} leaves: {words}")
        self._shifts.judge_stop(life)
        if "its organiser has the final model" in words and not self._history.approved:
            self._report("tells/missed_end", f"{life.name} says that the organiser has a final model")
        if life.summary.finished and (weights := _weights_of(*life.trainers)):
            self._judge_length(life.name, weights, control=life.peer.session.run.facts.control)
            self._judge_submission(life, weights, is_claimed="The organiser has not confirmed this model" not in words)
            for trainer in life.trainers:
                self._judge_own_model(life, trainer)

    def judge_run(self) -> None:
        """Call this after the story."""
        world = self._world
        for error in world.loop.failed_tasks():
            self.report_crash("a task", error)
        if world.peers_running:
            self._report("ends/hangs", f"{' and '.join(world.peers_running)} still run")
        elif not world.control.has_ended:
            self._report("ends/never", "all peers have left, but the run has not ended")
        elif (model := world.organisers_model()) is None:
            self._report("ends/no_export", "the run has ended, but the organiser has no model")
        else:
            self._judge_length("the organiser", model, control=world.control)
            if self._sites is None:
                self._judge_loss(model)
            else:  # public text does not show what the model has learnt
                self._sites.judge_run()

    def _report(self, kind: str, text: str) -> None:
        if kind not in self.violations:
            self._world.note(f"!!! {kind}: {text}")
            self.violations[kind] = text

    def _judge_error(self, life: Life, error: BaseException) -> None:
        """A node may give up with a message while a fault lasts."""
        calm_since_s = self._world.calm_since_s
        if not isinstance(error, LlmNodeError):
            self.report_crash(life.name, error)
        elif "this run ended" in str(error):
            if not self._history.approved:
                self._report("tells/ended", f"{life.name}: {error}")
        elif calm_since_s is not None and life.began_s >= calm_since_s:
            self._report("ends/gives_up", f"{life.name}: {error}")

    def _judge_loss(self, model: Weights) -> None:
        num_rollbacks, loss = self._world.control.num_rollbacks, true_loss(self._world.run, model)
        held = [saved for saved in self._history.saved_losses if saved.num_rollbacks == num_rollbacks]
        for best in sorted(held, key=lambda checkpoint: checkpoint.loss):
            if not loss <= best.loss + LOSS_NOISE and not loss <= self._unwatched_loss(best, model) + LOSS_NOISE:
                text = f"the final model has a loss of {loss:.3f}, but {best.name} had {best.loss:.3f} at {best.at_s:.0f} s"
                self._report("keeps/loss", text)

    def _unwatched_loss(self, held: HeldLoss, model: Weights) -> float:
        """Where training has taken weights that neither their peer nor the bootstrap node could keep; otherwise their own loss."""
        world = self._world
        margin_s = world.manifest.sync.snapshot_interval_s + ROUND_S
        is_unwatched = any(abs(at_s - held.at_s) <= margin_s for at_s in self._history.unwatched_at_s[held.name])
        had_full_disk = any(life.had_full_disk for life in self._history.lives if life.name == held.name)
        is_unwatched &= bool(world.manifest.stages) or had_full_disk or held.name in world.vanished
        if not held.steps or not (is_unwatched or world.manifest.kind == "custom"):
            return held.loss
        successors = self._history.last_successors(held.steps, model)
        return min((true_loss(world.run, weights) for weights in successors), default=held.loss)

    def _judge_length(self, name: str, weights: Weights, *, control: Control) -> None:
        """`finish` replaces the length. And a run may end with an earlier model, if more training has not helped."""
        history = self._history
        length = control.length(self._world.manifest)
        tokens = [history.tokens_of(steps) for steps in history.steps_in(weights)] or [0]
        if any(event.name == "earlier_model" for life in history.lives for event in life.events):
            tokens = [history.max_tokens]
        if control.last_round:
            return
        if min(tokens) < TRAINED_FRACTION * length.total_tokens - history.num_learners * STEP_TOKENS:
            self._report("trains/tokens", f"the model of {name} has {min(tokens)} of {length.total_tokens} tokens")
        elif history.training_s < TIME_FRACTION * length.total_s - ROUND_S:
            text = f"the model of {name} is complete after {history.training_s:g} of {length.total_s} s of training"
            self._report("trains/time", text)
        elif not min(tokens):
            self._report("trains/nothing", f"the model of {name}, or a stage of it, is untrained")

    def _judge_submission(self, life: Life, weights: Weights, *, is_claimed: bool) -> None:
        world = self._world
        assert life.summary is not None
        was_approved = any(are_same(weights, model) for model in self._history.approved)
        if is_claimed and not (was_approved or life.summary.divergence):
            self._report("tells/submitted", f"{life.name} does not say that the organiser lacks its model")
        is_calm = world.calm_since_s is not None and world.loop.true_s >= world.calm_since_s + SETTLE_S
        if (is_calm or life.began_s >= (world.calm_since_s or float("inf"))) and ORGANISER_NAME in world.running:
            model = world.organisers_model() if world.control.has_ended else None
            if model is None or not are_same(weights, model):
                self._report("ends/two_models", f"{life.name} leaves with a model that the organiser does not have")
            elif not is_claimed:
                self._report("tells/not_submitted", f"{life.name} says that the organiser lacks its model")

    def _judge_own_model(self, life: Life, trainer: Participant) -> None:
        """Check what `export` would write, and the event `finished`."""
        weights = _weights_of(trainer)
        finished = (event.fields for event in reversed(life.events) if event.name == "finished")
        said = next((fields for fields in finished if fields.get("stage") == trainer.session.run.stage), None)
        if not self._world.manifest.stages:
            saved = self._world.saved_model(life)
            if saved is None or not are_same(weights, saved):
                self._report("tells/export", f"the home of {life.name} does not have its final model")
            loss = true_loss(self._world.run, weights)
            if self._sites is None and said and said["loss"] is not None and not abs(said["loss"] - loss) < 0.02:
                self._report("tells/loss", f"{life.name} reports a loss of {said['loss']:.3f}, but has {loss:.3f}")
        trainers = [
            *self._history.stage_peers,
            *(peer for other_life in self._history.lives for peer in other_life.trainers),
        ]
        models = {peer.session.run.peer for peer in trainers if (own := _weights_of(peer)) and are_same(own, weights)}
        if said is not None and said["holders"] > len(models):
            self._report(
                "tells/holders", f"{life.name} counts {said['holders']} peers with its model, not {len(models)}"
            )


def _weights_of(*trainers: Participant) -> Weights:
    learners = (peer.learner for peer in trainers if peer.learner is not None)
    return {name: tensor for learner in learners for name, tensor in learner.flat.views(learner.state.result).items()}


def _leaves(error: BaseException) -> list[BaseException]:
    return (
        [leaf for inner in error.exceptions for leaf in _leaves(inner)]
        if isinstance(error, BaseExceptionGroup)
        else [error]
    )
