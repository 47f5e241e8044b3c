"""Which weights win, and when a run ends. Every node uses these rules: to join, catch up, approve, end and export.

Weights always travel with their ledger (ledger.py), which says how much training they contain. Round numbers measure only time.

1. Weights from after a rollback win against all weights from before it.
2. Otherwise the weights with more training win, unless their measured loss is clearly higher.
3. Of two final models, the one that a node holds stays, unless the other has a clearly lower loss.

In a run on local data, the loss is that on public text. It counts only if it shows damage (see local_losses.py).

The end of a run has three steps, and only the last one needs the organiser:

    the rounds stop       after `total_rounds`, or as soon as `has_final_model` holds
    the weights are final if they then have the run's training: `Versions.with_finality`
    the run has ended     the bootstrap node has approved final weights: `has_ended`
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Self

from protocol.run.control import Control
from protocol.run.ledger import COMPLETE_FRACTION, Ledger, earliest_end, num_used
from protocol.run.loss_scale import guessing_loss
from protocol.run.manifest import Manifest
from protocol.run.records import LedgerState
from protocol.run.round_times import RoundTimes
from protocol.run.work_units import WorkUnits

MAX_RISE = 0.02
"""The loss of good weights varies by up to this fraction from round to round."""
MIN_RISE = 0.01
"""Losses that differ by less than this are equally good, also if they are near zero."""
MAX_AMENDED_RISE = 0.25
"""A new warmup or other data raises the loss of good weights, by up to this fraction of the way to random guessing."""
MAX_PUBLIC_RISE = 0.5
MIN_PUBLIC_RISE_NATS = 1.0
FEW_TOKENS = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelVersion:
    """What decides between two sets of weights. `Versions` makes these."""

    num_rollbacks: int
    num_units: int
    num_microbatches: int = 0
    """Only stages count them."""
    num_steps: int
    is_final: bool
    round: int
    loss: float | None = None
    """None if it is not measured. Only losses that one node has measured on the same text can be compared."""
    amended_limit: float = -math.inf
    """After an amendment that raises the loss, the loss of random guessing."""
    noise: float = 0.0
    """The uncertainty of a loss that was measured on few tokens."""
    public_limit: float | None = None
    """In a run on local data, the loss of random guessing."""

    @property
    def training(self) -> tuple[int, int, int, bool, int]:
        """The used work units decide. The other values break ties, as in a script's run that counts no samples."""
        return self.num_units, self.num_microbatches, self.num_steps, self.is_final, self.round

    def with_loss(self, loss: float | None, *, noise: float = 0.0) -> Self:
        """A copy of this version with a measured loss."""
        return replace(self, loss=loss, noise=noise)


def wins(new: ModelVersion, held: ModelVersion) -> bool:
    """Whether a node that holds `held` should take `new`. Without losses, this says whether `new` is worth a download."""
    if new.num_rollbacks != held.num_rollbacks:
        return new.num_rollbacks > held.num_rollbacks
    has_more_training = new.training > held.training
    if new.is_final != held.is_final and has_final_model([new, held]):
        has_more_training = new.is_final
    if new.loss is None or held.loss is None:
        return has_more_training
    if new.is_final and held.is_final:
        if new.public_limit is not None and not has_final_model([held, replace(new, is_final=False)]):
            return not _is_clearly_worse(new, than=held.loss)  # it has clearly more training
        return _is_clearly_worse(replace(held, amended_limit=-math.inf), than=new.loss)
    if has_more_training:
        return not _is_clearly_worse(new, than=held.loss)
    return _is_clearly_worse(held, than=new.loss)


def loss_tolerance(loss: float) -> float:
    """Weights whose loss is higher by at most this much are equally good."""
    return max(MAX_RISE * abs(loss), MIN_RISE)


def loss_noise(num_tokens: int) -> float:
    """A loss on n < FEW_TOKENS tokens is too noisy to rank similar checkpoints, so it may be 1 / √n nats higher.
    Otherwise a small run could end, by chance, with a checkpoint that has not yet learnt its answers."""
    return 1 / math.sqrt(num_tokens) if 0 < num_tokens < FEW_TOKENS else 0.0


def damage_margin(loss: float, guessing_loss: float) -> float:
    """Training on other data can raise this loss a lot. Only a rise of half the way to random guessing shows damage."""
    return max(MAX_PUBLIC_RISE * (guessing_loss - loss), MIN_PUBLIC_RISE_NATS)


def _is_clearly_worse(version: ModelVersion, *, than: float) -> bool:
    if version.loss is None or not math.isfinite(than):
        return False
    rise = loss_tolerance(than) + version.noise
    if version.public_limit is not None:
        rise = damage_margin(than, version.public_limit)
    return not version.loss <= than + max(rise, MAX_AMENDED_RISE * (version.amended_limit - than))  # true for NaN


class Versions:
    """Makes the versions of a run's weights under one control record."""

    def __init__(self, manifest: Manifest, control: Control) -> None:
        self._manifest = manifest
        self._control = control
        self._units = WorkUnits.of_run(manifest)

    def of(self, ledger: LedgerState, *, round: int) -> ModelVersion:
        """The version of weights from a trusted source, from after the newest rollback."""
        control = self._control
        has_warmed_up = any(change.warms_up for change in control.length_changes) and not is_final(ledger, control)
        return ModelVersion(
            num_rollbacks=control.num_rollbacks,
            num_units=num_used(ledger, self._units),
            num_microbatches=ledger.num_microbatches,
            num_steps=ledger.num_steps,
            is_final=is_final(ledger, control),
            round=round,
            amended_limit=guessing_loss(self._manifest) if has_warmed_up or control.data_notes else -math.inf,
            public_limit=guessing_loss(self._manifest) if self._manifest.has_local_data else None,
        )

    def with_finality(
        self,
        ledger: LedgerState,
        *,
        round: int,
        others: Iterable[ModelVersion] = (),
        approved_final: LedgerState | None = None,
        is_far_behind: bool = False,
    ) -> LedgerState:
        """This ledger, with `is_final` decided for weights of this round. All other code only copies or resets that mark.

        Weights become final if the rounds have stopped, and they have the run's training. They stay final as long as
        the run has a final model.

        Args:
            others: the versions of the other trusted trainers' weights.
            approved_final: the ledger of the model with which the run has ended.
                Incomplete weights then need at least as many work units as that model.
            is_far_behind: whether these weights have missed much of the training in that time.
        """
        manifest, control = self._manifest, self._control
        own = Ledger(self._units)
        length = control.length(manifest)
        own.change_length(length.total_tokens, total_epochs=length.total_epochs, number=control.num_length_changes)
        own.replace(ledger)
        has_model = approved_final is not None or has_final_model([self.of(ledger, round=round), *others])
        has_stopped = has_model or 0 < total_rounds(manifest, control, own.last_round) <= round
        if own.is_final:
            own.is_final = has_model
        elif own.is_complete:
            own.is_final = has_stopped
        elif approved_final is not None:
            own.is_final = own.num_used >= num_used(approved_final, self._units) > 0
        else:
            own.is_final = 0 < total_rounds(manifest, control, ledger_end=0) <= round and not is_far_behind
        return own.state


def is_final(ledger: LedgerState, control: Control) -> bool:
    """Whether the weights with this ledger are a final model. They no longer are once the run's length has changed."""
    return ledger.is_final and ledger.num_length_changes == control.num_length_changes


def planned_rounds(manifest: Manifest, control: Control) -> int:
    """The number of rounds of a run whose length is a time; otherwise 0. It changes with the pace."""
    return RoundTimes(manifest.sync, control.pace_changes).num_rounds_until(control.length(manifest).total_s)


def total_rounds(manifest: Manifest, control: Control, ledger_end: int | None = None) -> int:
    """The number of rounds after which training stops; 0 if the run has no end, or that is not known yet.

    Args:
        ledger_end: `last_round` of the swarm's ledger; by default, as the bootstrap node has last seen it.
    """
    data_end = control.data_end_round if ledger_end is None else ledger_end
    return earliest_end(control.last_round, planned_rounds(manifest, control), data_end)


def has_final_model(versions: Iterable[ModelVersion]) -> bool:
    """Whether one of these versions is final, and no other one has clearly more training."""
    versions = list(versions)
    max_units = max((version.num_units for version in versions), default=0)
    return any(version.is_final and version.num_units >= COMPLETE_FRACTION * max_units for version in versions)


def has_ended(control: Control) -> bool:
    """Whether the bootstrap node has approved a final model."""
    return control.approved is not None and all(is_final(part.ledger, control) for part in control.approved.parts)


def ended_with_approved(manifest: Manifest, control: Control) -> Control:
    """The record of a run whose scripts have left. It stops at the approved checkpoint, which thereby becomes final."""
    if control.approved is None:
        return control
    round = max(control.approved.round, 1)  # 0 would mean no end
    stopped = control.model_copy(update={"last_round": round, "decay_from_round": round})
    ledger = Versions(manifest, stopped).with_finality(control.approved.ledger, round=round)
    final = control.approved.with_ledger(is_final=ledger.is_final, num_length_changes=ledger.num_length_changes)
    return stopped.model_copy(update={"approved": final})
