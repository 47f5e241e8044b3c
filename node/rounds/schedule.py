"""Finds a peer's place in the learning-rate schedule (model/training/lr_schedule.py).

The decay follows the progress of the whole swarm: the used share of the work units, or that of the rounds. The warmup follows
steps, because a round may hold one step or hundreds. The ledger counts the longest chain of steps that trusted peers have
taken one after another. So a slow or new peer does not warm up alone.
"""

from model.training.lr_schedule import decay_share, lr_share
from node.swarm.run_state import RunState


class Schedule:
    """The learning rate of one peer's steps."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._warmup_steps = 0 if self._run.manifest.custom else self._run.manifest.inner.warmup_steps
        self._ledger = self._run.ledger
        self._num_steps = 0
        """The ledger and its count when the step in progress began. A rollback replaces the ledger."""

    def begin_step(self) -> float:
        """The learning rate of the next step, as a share of the peak."""
        control = self._run.control
        position = self._run.clock.position
        ledger = self._ledger = self._run.ledger
        self._num_steps = ledger.num_steps
        share = lr_share(self._run.planned_share_done, num_steps=self._num_steps, warmup_steps=self._warmup_steps)
        if not control.last_round:
            return share
        decay_rounds = max(control.last_round - control.fall_from_round, 1)
        return min(share, decay_share((control.last_round - position) / decay_rounds))

    def count_step(self) -> None:
        """Note that the step has changed the weights."""
        self._ledger.num_steps = max(self._ledger.num_steps, self._num_steps + 1)
