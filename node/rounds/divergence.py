"""Notices that training has diverged, from a peer's own measurements. So it also works without the bootstrap node.

    language model   the held-out loss is far above its best, or has risen above that of random guessing
    custom model     it is far above the first one, in relation to its size and its fall so far
    local data       the loss on every site's data, or with --noise on public text, has risen by `damage_margin`
    any model        it is not finite, or the rounds are discarded because the weights are not finite

One such measurement may be a spike, so NUM_IN_A_ROW are needed, except at the end of a run. A held-out loss that rises
while the training loss stays low is overfitting, also above random guessing. It has another remedy (node/status/notices.py).

Slow peers measure the held-out loss seldom. So a jump of the training loss, which costs nothing, asks for a measurement.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from node.events import EventLog
from node.swarm.progress import Progress
from node.units import loss_text
from protocol.run.loss_scale import damage_margin, divergence_remedy, guessing_loss, has_known_loss_scale
from protocol.run.manifest import Manifest

MAX_RISE_NATS = 1.0
NOISE_NATS = 0.25
"""A loss must rise this far above guessing. To recover, it must beat guessing, and come this near to its best."""
MAX_TRAIN_RISE_NATS = 0.5
"""With overfitting, the training loss stays this near to its lowest value."""
MAX_CUSTOM_RISE = 5.0
"""A custom loss may have any size and sign, and much noise. It may exceed the first one by this many times its scale."""
NUM_IN_A_ROW = 3


@dataclass(kw_only=True)
class LossHistory:
    """What the measurements of one learner say about divergence. It is part of the learner's checkpoint."""

    first: float | None = None
    best: float | None = None
    lowest_train: float | None = None
    last_train: float | None = None
    """Training losses at the times of the measurements."""
    too_high: float | None = None
    """The last held-out loss that was too high; None if it was not finite, or if there is none."""
    num_too_high: int = 0
    """Measurements in a row that were too high."""
    num_discarded: int = 0
    """Rounds in a row whose training was discarded."""

    @classmethod
    def of_checkpoint(cls, meta: Mapping[str, Any]) -> Self:
        """The history in the values of `TrainingState.checkpoint`."""
        return cls(**meta["losses"])

    @property
    def has_diverged(self) -> bool:
        """Whether the last measurements or rounds were all bad."""
        return max(self.num_too_high, self.num_discarded) >= NUM_IN_A_ROW

    def is_suspect(self, train_loss: float | None, manifest: Manifest) -> bool:
        """Whether the held-out loss should be measured now, even if that takes long."""
        if self.has_diverged:
            return False
        if self.num_too_high:
            return True
        usual = (
            guessing_loss(manifest)
            if self.last_train is None or not has_known_loss_scale(manifest)
            else self.last_train
        )
        return train_loss is not None and train_loss > usual + MAX_RISE_NATS

    def count_round(self, *, is_discarded: bool) -> None:
        """Count a round. It is discarded if the weights are not finite at its end."""
        self.num_discarded = self.num_discarded + 1 if is_discarded else 0

    def count_loss(self, loss: float, *, train_loss: float | None, manifest: Manifest) -> None:
        """Count a held-out loss. A model that starts badly and improves has not diverged."""
        is_best = math.isfinite(loss) and (self.best is None or loss < self.best)
        if self._is_too_high(loss, train_loss, manifest):
            self.num_too_high += not is_best
            self.too_high = loss if math.isfinite(loss) else None
        elif not self.has_diverged or self._has_recovered(loss, manifest):
            self.num_too_high = 0
            self.too_high = None
        if is_best:
            self.first = loss if self.first is None else self.first
            self.best = loss
        if train_loss is not None and (self.lowest_train is None or train_loss < self.lowest_train):
            self.lowest_train = train_loss
        self.last_train = train_loss

    def count_final_loss(self, loss: float, *, train_loss: float | None, manifest: Manifest) -> None:
        """Count the loss at the end of the run. A good one changes nothing, because it may be that of an earlier model."""
        train_loss = self.last_train if train_loss is None else train_loss  # a restarted peer may have taken no step
        if self._is_too_high(loss, train_loss, manifest) and not self._has_improved(loss):
            self.num_too_high = NUM_IN_A_ROW
            self.too_high = loss if math.isfinite(loss) else None

    def fits_training_data(self, train_loss: float | None) -> bool:
        """Whether a high held-out loss is due to overfitting: the training loss has stayed low, and is below all held-out ones."""
        train_loss = self.last_train if train_loss is None else train_loss
        if train_loss is None or self.best is None or self.lowest_train is None:
            return False
        return train_loss < min(
            self.best, self.lowest_train + max(MAX_TRAIN_RISE_NATS, (self.best - self.lowest_train) / 2)
        )

    def _has_improved(self, loss: float) -> bool:
        """Whether this loss is below the first one, and near the best one."""
        return (
            self.first is not None
            and self.best is not None
            and -math.inf < loss < min(self.first, self.best + NOISE_NATS)
        )

    def _has_recovered(self, loss: float, manifest: Manifest) -> bool:
        """A diverged loss also falls with the learning rate at the end of a run, but the model stays bad."""
        if not has_known_loss_scale(manifest) or self.best is None:
            return True
        return loss < min(self.best + NOISE_NATS, guessing_loss(manifest))

    def _is_too_high(self, loss: float, train_loss: float | None, manifest: Manifest) -> bool:
        if not math.isfinite(loss):
            return True
        # A site's training loss is on other data than its held-out loss may be, and a script's may be another function.
        is_comparable = has_known_loss_scale(manifest) and not manifest.has_local_data and train_loss is not None
        if is_comparable and self.fits_training_data(train_loss):
            return False
        if loss > guessing_loss(manifest) + MAX_RISE_NATS:
            return True
        if self.first is None or self.best is None:
            return False
        if not has_known_loss_scale(manifest):
            return loss > self.first + MAX_CUSTOM_RISE * max(1.0, abs(self.first), self.first - self.best)
        max_rise = MAX_RISE_NATS
        if manifest.has_local_data:  # averaging with a peer that has other data raises both losses
            max_rise = damage_margin(self.best, guessing_loss(manifest))
        elif loss > max(self.best, guessing_loss(manifest)) + NOISE_NATS:
            return True
        if loss <= self.best + max_rise:
            return False
        return train_loss is None or self.lowest_train is None or train_loss > self.lowest_train + MAX_TRAIN_RISE_NATS


def report_divergence(losses: LossHistory, *, manifest: Manifest, progress: Progress, events: EventLog) -> None:
    """Tell the owner and the swarm if training has diverged or recovered since the last call."""
    if losses.has_diverged == progress.has_diverged:
        return
    progress.has_diverged = losses.has_diverged
    if losses.has_diverged:
        loss = losses.too_high
        sign = (
            "the loss is not finite"
            if loss is None
            else f"the {progress.local_set or manifest.evaluation_set} loss has risen to {loss_text(loss)}"
        )
        text = f"Training has diverged: {sign}. {divergence_remedy(manifest)}"
        events.warn("run_diverged", text, until=["run_recovered"], loss=loss)
    else:
        events.info("run_recovered", "Training has recovered from its divergence")
