"""Decides when a peer measures the held-out loss, and reports the result.

A peer measures at regular intervals, as often as EVALUATION_FRACTION allows. In a short run that
may be never, so it also measures after each fifth of the run, within MAX_EVALUATION_FRACTION. Such a run has a small
held-out set (bootstrap/creation/data_defaults.py). The ending measures the final model (node/peer/ending.py).
"""

import asyncio

from node.events import EventLog
from node.rounds.divergence import report_divergence
from node.rounds.learner import Learner, OnLoss
from node.swarm.progress import Progress
from node.swarm.run_state import RunState
from node.swarm.time_left import FORWARD_FRACTION, curve_part
from node.units import accuracy_text, loss_text

EVALUATION_FRACTION = 0.02
"""Measuring the held-out loss may take this fraction of a peer's computing time. So slow machines measure it only after every
second, fourth or eighth round, and so on. Faster ones measure in these rounds too, so the status page can show a mean."""
MAX_EVALUATION_FRACTION = 0.08
"""All measurements and loss checks together may take this fraction of that time. A peer postpones those after each fifth of
a run until they fit. With the checks of a bootstrap node on the same machine, that is a tenth of a run."""
NUM_EARLY_LOSSES = 8
"""With short rounds, the loss is measured at most twice in `sync.planned_round_s`, so that a brief spike does not
count as divergence. A young run is measured more often: this many times whenever its age doubles."""


class HeldoutEvaluation:
    """The measurements of one learner's held-out loss."""

    def __init__(
        self, learner: Learner, *, run: RunState, progress: Progress, events: EventLog, on_loss: OnLoss | None = None
    ) -> None:
        self._on_loss = on_loss
        self._num_checked_tokens = 0
        self._learner = learner
        self._state = learner.state
        self._run = run
        self._progress = progress
        self._events = events
        self._budget = progress.evaluation_budget
        self._computed_s = 0.0
        self._measured_part = 0
        """The computing time and the `curve_part` at the last measurement."""

    async def measure_if_due(self, rounds: range) -> None:
        """Measure the held-out loss, if that is due after one of these rounds."""
        round = rounds.stop
        self._count_loss_checks()
        if 0 < self._run.facts.total_rounds <= round:
            is_needed = not self._learner.has_whole_model  # the ending cannot measure a pipeline
        else:
            is_needed = (
                self._part() != self._measured_part
                and not self._progress.is_catching_up
                and self._budget.has_room(MAX_EVALUATION_FRACTION, done_fraction=self._run.done_fraction or 0.0)
            )
        if is_needed or any(self._is_regular(number + 1) for number in rounds):
            await self.measure(round)

    def _count_loss_checks(self) -> None:
        """The defence needs them, so the measurements get only the time that they leave."""
        num_new = self._learner.num_checked_tokens - self._num_checked_tokens
        if self._progress.tokens_per_s:
            self._num_checked_tokens += num_new
            self._budget.spent_s += FORWARD_FRACTION * num_new / self._progress.tokens_per_s

    def _part(self) -> int:
        return curve_part(self._run.done_fraction or 0.0)

    def _is_regular(self, round: int) -> bool:
        """Whether a regular measurement is due. If training may have diverged, its cost does not matter."""
        num_rounds = max(round & -round, 1)  # the largest power of two that divides the round's number
        if 2 * num_rounds <= min(self._run.facts.times.pace(round), round / NUM_EARLY_LOSSES):
            return False
        is_aligned = self._budget.cost_s <= EVALUATION_FRACTION * num_rounds * self._run.round_s
        is_affordable = is_aligned and self._budget.allows(EVALUATION_FRACTION, since_s=self._computed_s)
        is_suspect = self._state.losses.is_suspect(self._progress.train_loss, self._run.manifest)
        return is_suspect or (is_affordable and not self._progress.is_catching_up)

    async def measure_first(self) -> None:
        """Measure the loss of the loaded weights, before this peer's first step and after a rollback."""
        facts = self._run.facts
        has_steps = self._state.tokens or facts.trained.num_steps  # adopted weights have those of other peers
        is_untrained = not (self._state.round or has_steps or facts.control.approved)
        await self.measure(min(self._state.loaded_round, self._state.round))
        if is_untrained:
            self._progress.initial_loss = self._progress.heldout_loss

    async def measure(self, round: int) -> None:
        """Measure the loss now, after `round` rounds."""
        loop = asyncio.get_running_loop()
        manifest = self._run.manifest
        progress = self._progress
        started_s = loop.time()
        self._computed_s = self._budget.computed_s
        self._measured_part = self._part()
        with progress.evaluating():
            loss = await self._learner.heldout_loss(self._on_loss)
        self._budget.spent_s += loop.time() - started_s
        self._budget.cost_s = max(loop.time() - started_s, self._budget.cost_s / 2)  # a cached loss takes no time
        if loss is not None:
            accuracy = self._learner.accuracy_at(loss.mean)
            progress.count_heldout_loss(loss.mean, round, local_loss=loss.local, accuracy=accuracy)
            sources = ", ".join(f"{name} {value:.3f}" for name, value in (loss.sources or {}).items())
            text = f"Round {round}: {self._run.manifest.evaluation_set} loss {loss_text(loss.mean)}" + (
                f" ({sources})" if sources else ""
            )
            text += "" if accuracy is None else f", {accuracy_text(accuracy)}"
            self._events.detail("heldout_loss", text, round=round, loss=float(f"{loss.mean:.4f}"), sources=loss.sources)
            own = loss.mean if loss.local is None else self._run.lowest_site_loss(loss.local)
            self._state.losses.count_loss(own, train_loss=progress.train_loss, manifest=manifest)
            report_divergence(self._state.losses, manifest=manifest, progress=progress, events=self._events)
