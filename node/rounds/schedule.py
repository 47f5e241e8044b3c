"""Finds a peer's place in the learning-rate schedule (model/training/lr_schedule.py).

The decay follows the progress of the whole swarm: the used fraction of the work units, or that of the rounds. The warmup follows
steps, because a round may hold one step or hundreds. The ledger counts the longest chain of steps that trusted peers have
taken one after another. So a slow or new peer does not warm up alone.
"""

from model.training.lr_schedule import (
    continued_decay_fraction,
    decay_fraction,
    planned_decay_fraction,
    stretched_decay_fraction,
    warmup_fraction,
)
from node.swarm.run_state import RunState
from protocol.run.amendments import rate_factor
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_ROUND, LedgerState


class Schedule:
    """The learning rate of one peer's steps."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._num_steps = 0
        """The steps in this peer's weights when the step in progress began."""

    def begin_step(self) -> float:
        """The learning rate of the next step, as a multiple of the manifest's `inner.lr`."""
        control = self._run.facts.control
        position = self._run.clock.position
        self._num_steps = self._run.facts.trained.num_steps
        num_steps = max(self._num_steps, self._run.facts.ledger.num_steps)
        done = self._run.planned_fraction_done
        fraction = warmup_fraction(done, num_steps=num_steps, warmup_steps=self._run.manifest.warmup_steps)
        fraction *= amended_decay_fraction(self._run.manifest, control, done=done, num_steps=num_steps)
        fraction = min(fraction, finish_fraction(control, position))
        return fraction * rate_factor(self._run.manifest, control.rate_changes, round=int(position))

    def count_step(self) -> None:
        """Note that the step has changed the weights."""
        self._run.facts.add_training(LedgerState(num_steps=min(self._num_steps + 1, MAX_ROUND)))


def amended_decay_fraction(manifest: Manifest, control: Control, *, done: float, num_steps: int) -> float:
    """The factor of the decay when this fraction of the run's present length is done."""
    if not control.length_changes:
        return planned_decay_fraction(done)
    change = control.length_changes[-1]
    if change.lr_scale < 1.0 and not change.warms_up:
        return stretched_decay_fraction(done, from_done=change.done_fraction, from_fraction=change.lr_scale)
    return continued_decay_fraction(
        done,
        from_done=change.done_fraction,
        from_fraction=change.lr_scale,
        num_steps=num_steps - change.num_steps,
        warmup_steps=manifest.warmup_steps,
    )


def finish_fraction(control: Control, position: float) -> float:
    """The limit that `llm-node finish` sets."""
    decay_rounds = max(control.last_round - control.decay_from_round, 1)
    return decay_fraction((control.last_round - position) / decay_rounds) if control.last_round else 1.0
