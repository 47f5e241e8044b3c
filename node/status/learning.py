"""Answers "Is it learning?" from the curve of the model that goes on.

Held-out losses are measured on the same data each time, so two of them can be compared. Until two are known, and with
local data, the training loss must do. It varies much from batch to batch, so only medians of it are compared.
"""

import math
from collections.abc import Sequence
from itertools import groupby, pairwise
from statistics import median

from node.status.document import Curve, CurvePoint, Learning, RunStatus, SwarmStatus, Verdict

MIN_FALL = 0.005
"""A fraction of the first loss. Smaller changes are noise."""
MIN_SETBACK = 0.1
"""A fraction of the best loss, and of the fall until then. A loss near zero can double by chance."""
WINDOW = 8
"""Training losses are compared as medians of this many. Bad news needs two such windows."""
NOISE_FACTOR = 3.0
"""A rise of the training loss must also exceed its usual change from one value to the next by this factor."""


def learning_of(curve: Curve, *, run: RunStatus, swarm: SwarmStatus) -> Learning:
    """The verdict, and the losses behind it."""
    if swarm.has_diverged:
        return Learning(verdict="diverged")
    if swarm.attendance is not None:
        return Learning(verdict="too_early")
    training = [loss for loss, _ in groupby(p.train_loss for p in curve.kept_points if p.train_loss is not None)]
    shows_learning = run.has_loss and run.evaluation_set != "public-text"  # public text says nothing about local data
    if not training and not shows_learning:
        return Learning(verdict="unknown")
    if _is_unmeasured(curve, swarm):
        return Learning(verdict="unmeasured")
    heldout = _heldout_losses(curve, swarm)
    if shows_learning and len(heldout) > 1:
        return _compare(heldout[0], best=min(heldout), now=heldout[-1])
    return _by_training_loss(training)


def _is_unmeasured(curve: Curve, swarm: SwarmStatus) -> bool:
    """Whether no peer has reported a loss since the last rollback."""
    if not curve.rollbacks or swarm.heldout_loss is not None or swarm.ending is not None:
        return False
    since_s = curve.rollbacks[-1].at_s
    return all(point.train_loss is None for point in curve.points if point.at_s >= since_s)


def _heldout_losses(curve: Curve, swarm: SwarmStatus) -> list[float]:
    """A peer's copy of the curve may lack its end, and the final model may be an earlier checkpoint. After a rollback,
    the curve is one round ahead of the swarm (lineage.py)."""
    last_round = math.inf if swarm.heldout_round is None or not curve.rollbacks else swarm.heldout_round
    points = [point for point in curve.kept_points if (point.heldout_round or 0) <= last_round]
    sources: list[CurvePoint | SwarmStatus] = [*points, swarm]
    by_round = {
        round: loss
        for source in sources
        if (round := source.heldout_round) is not None and (loss := source.heldout_loss) is not None
    }
    losses = [by_round[round] for round in sorted(by_round)]
    if swarm.ending is not None and swarm.ending.loss is not None and not swarm.ending.is_private_loss:
        losses.append(swarm.ending.loss)
    return losses


def _by_training_loss(losses: Sequence[float]) -> Learning:
    if len(losses) < 2:
        return Learning(verdict="too_early")
    size = min(WINDOW, len(losses) // 2)
    medians = [median(losses[end - size : end]) for end in range(len(losses), size - 1, -size)]
    noise = median(abs(later - earlier) for earlier, later in pairwise(losses))
    has_risen = size == WINDOW and min(losses[-size:]) - min(medians) > NOISE_FACTOR * noise
    learning = _compare(losses[0], best=min(medians), now=medians[0], may_have_risen=has_risen)
    return learning if size == WINDOW or learning.verdict == "yes" else Learning(verdict="too_early")


def _compare(first: float, *, best: float, now: float, may_have_risen: bool = True) -> Learning:
    verdict: Verdict = "yes" if first - now > MIN_FALL * abs(first) else "not_yet"
    if may_have_risen and now - best > MIN_SETBACK * max(abs(best), first - best):
        verdict = "setback"
    return Learning(verdict=verdict, first_loss=first, best_loss=best, loss=now)
