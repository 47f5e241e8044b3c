"""Which weights win. Every node calls `choose`: to join, catch up, approve, end and export.

docs/contributors/choice.md has an example.

`choose` applies the rules at the end of this file in order. A rule that would remove every candidate is skipped.
All rules look at the whole set that is left. Comparing in pairs would have cycles, because each pair may differ by the margin.
"""

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, Self

from protocol.run.control import Control
from protocol.run.ledger import COMPLETE_FRACTION
from protocol.run.local_losses import SiteLosses
from protocol.run.loss_scale import damage_margin, guessing_loss, heldout_noise, loss_noise, loss_tolerance
from protocol.run.manifest import Manifest
from protocol.run.rollbacks import is_undone
from protocol.run.round_times import RoundTimes

MAX_AMENDED_RISE = 0.25
"""A new warmup or other data raises the loss of good weights, by up to this fraction of the way to random guessing."""
SCRIPT_RISE = 0.15
"""Scripts may measure their loss on different data. So their margin grows by this fraction, and by at least this much."""


class Training(NamedTuple):
    """The training in a ledger. Only stages count micro-batches, so otherwise the work units decide."""

    num_microbatches: int
    num_units: int
    num_steps: int

    def nearly_reaches(self, most: Training, *, fraction: float = COMPLETE_FRACTION) -> bool:
        """Whether this is nearly as much as `most`. The steps count only if a script counts no samples."""
        if most.num_units:
            return self.num_units >= fraction * most.num_units
        return self.num_steps >= fraction * most.num_steps


class WeightsStatus(IntEnum):
    """What has become of some weights."""

    REJECTED = 0
    """The bootstrap node has checked them as a result and has not approved them, or it will not check them."""
    DIVERGED = 1
    OFFERED = 2
    APPROVED = 3
    IN_TRAINING = 4
    """The choosing peer's own weights until its last round. Replacing them would cost its optimizer state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """The facts about some weights. `RunFacts` makes these."""

    root: str = ""
    """Their hash; empty if they are not published."""
    num_rollbacks: int = 0
    training: Training
    round: int = 0
    status: WeightsStatus = WeightsStatus.OFFERED
    is_finished: bool = False
    """Whether their training has ended with the run, or they are its final model."""
    reached_units: int = 0
    """For the final model, the most work units of the finished weights that it has beaten, or its own."""
    is_public: bool = False
    """Whether the bootstrap node has them from a public peer, whose round may be false."""
    loss: float | None = None
    """On the choosing node's text; None if it is not measured, and infinite if the weights are unusable."""
    is_intact: bool = False
    """With local data, whether trusted sites have found that they work."""
    sites: SiteLosses | None = None
    """With local data, the sites' losses. Only the bootstrap node collects them."""

    def is_complete(self, among: Iterable[Candidate]) -> bool:
        """Whether these weights are finished, and none of the others has clearly more training."""
        return self.is_finished and all(self._reached.nearly_reaches(other._reached) for other in among)

    @property
    def _reached(self) -> Training:
        return self.training._replace(num_units=max(self.training.num_units, self.reached_units))


Reasons = dict[Candidate, str]
"""The candidates that lose, each with a reason that a user can read after "because"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossPolicy:
    """Which loss counts, and how much higher than the lowest one is still equally good. The default allows 2 %."""

    is_at_end: bool = False
    """Whether this is a choice after the last round. Unfinished weights then get no margin."""
    noise: float = 0.0
    """The uncertainty of a loss that was measured on few tokens."""
    has_scripts: bool = False
    has_judge: bool = False
    """Whether the host's script decides between finished weights (script_losses.py). They then need no wider margin."""
    has_local_data: bool = False
    """Then the measured text is public, and shows only damage. The sites' losses choose the final model."""
    guessing_loss: float = math.inf
    amended_until_round: float = 0
    """Weights from before this round may owe their lower loss to having missed an amendment. It may be infinite."""

    @classmethod
    def of_run(cls, manifest: Manifest, control: Control, *, final_round: int = 0, num_tokens: int = 0) -> Self:
        """The policy under one control record.

        Args:
            final_round: the run's number of rounds, for a choice after the last round.
            num_tokens: of the text on which the losses are measured; by default, the run's held-out set.
        """
        has_scripts = manifest.kind == "custom"
        return cls(
            is_at_end=final_round > 0,
            noise=0.0 if has_scripts else heldout_noise(manifest, num_tokens),
            has_scripts=has_scripts,
            has_local_data=manifest.has_local_data,
            guessing_loss=guessing_loss(manifest),
            amended_until_round=_amended_until_round(manifest, control, final_round=final_round),
        )

    def limit(self, candidate: Candidate, *, rival: Candidate) -> float:
        """The highest loss with which a candidate is as good as a rival whose loss is measured."""
        assert rival.loss is not None
        loss = rival.loss
        if self.has_local_data:
            is_vouched = candidate.status is WeightsStatus.APPROVED or (candidate.is_intact and not candidate.is_public)
            return math.inf if is_vouched else loss + damage_margin(loss, self.guessing_loss)
        if self.has_scripts and self.is_at_end and not rival.is_finished:  # it may suit only one script's data
            return math.inf
        if candidate.is_public:  # an attacker gets no benefit of the doubt
            return loss + self.margin(candidate, loss, extra=0.0)
        extra = SCRIPT_RISE * max(1.0, abs(loss)) if self.has_scripts and not self.has_judge else self.noise
        rise = self.margin(candidate, loss, extra=extra)
        round = 0 if rival.is_public else rival.round  # its round may be false
        if round < self.amended_until_round and not rival.is_finished:
            rise = max(rise, MAX_AMENDED_RISE * (self.guessing_loss - loss))
        return loss + rise

    def margin(self, candidate: Candidate, loss: float, *, extra: float) -> float:
        """The usual rise above this loss."""
        return 0.0 if self.is_at_end and not candidate.is_finished else loss_tolerance(loss) + extra


OWN_DATA_POLICY = LossPolicy()
"""For a site or a script that measures all candidates on its own data."""


def _amended_until_round(manifest: Manifest, control: Control, *, final_round: int) -> float:
    """At the end, a warmup is over. Added data then excuses nothing against weights with half of the training on it."""
    if not final_round:
        return math.inf if control.data_notes or any(change.warms_up for change in control.length_changes) else 0
    if not control.data_notes:
        return 0
    added_round = max(note.from_round for note in control.data_notes)
    times = RoundTimes(manifest.sync, control.pace_changes)
    middle = times.after(added_round, times.between_s(added_round, final_round) / 2)
    return max(added_round + 1, middle - 1)  # a snapshot includes the training of its own round


class Choice(NamedTuple):
    """The result of `choose`."""

    winner: Candidate
    reasons: Reasons
    """Why each of the other candidates has lost."""


def choose(candidates: Iterable[Candidate], policy: LossPolicy) -> Choice:
    """The winner among at least one candidate. Their order does not matter."""
    left = set(candidates)
    reasons: Reasons = {}
    for rule in _RULES:
        losers = rule(left, policy)
        if len(losers) < len(left):
            reasons |= losers
            left.difference_update(losers)
    return Choice(left.pop(), reasons)


# ---- the rules, in the order of docs/contributors/choice.md


def _rolled_back(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    return {one: "it is from before a rollback" for one in left if any(is_undone(one, by=other) for other in left)}


def _rejected(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    return {one: "the bootstrap node has not accepted it" for one in left if one.status is WeightsStatus.REJECTED}


def _higher_loss(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    """After an amendment, the approved or later weights may set a lower limit than the older ones with the lowest loss."""
    losses = {one: one.loss for one in left if one.loss is not None}
    losers = {one: "it is unusable" for one, loss in losses.items() if not math.isfinite(loss)}
    usable = {one: loss for one, loss in losses.items() if one not in losers}
    approved = {one: loss for one, loss in usable.items() if one.status is WeightsStatus.APPROVED}
    lowest = min(usable.values(), default=0.0)
    unharmed = {  # these show that the amendment does not raise the loss
        one: loss
        for one, loss in usable.items()
        if one.round >= policy.amended_until_round and not one.is_public and loss <= lowest + loss_tolerance(lowest)
    }
    name = "loss on public text" if policy.has_local_data else "loss"
    for rival in map(_lowest, filter(None, (approved, unharmed, usable))):
        for one, loss in usable.items():
            if loss > policy.limit(one, rival=rival):
                losers[one] = f"its {name} is {loss:.3f}, but {_name(rival)} has {usable[rival]:.3f}"
    if not policy.has_local_data:  # the later rules do not see the training of these losers
        for one, loss in usable.items():
            if one.is_finished and not one.is_complete(other for other in usable if usable[other] < loss):
                losers.setdefault(one, "a model with clearly more training has a lower loss")
    return losers


def _higher_local_loss(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    """Until the end, sites with other data may join, and need the newest weights."""
    measured = {one: one.sites for one in left if one.sites is not None}
    if not (policy.is_at_end and measured):
        return {}
    lowest = _lowest({one: sites.pooled for one, sites in measured.items()})
    best = measured[lowest]
    losers = {one: "not all sites have measured it" for one in left if one not in measured and not one.is_finished}
    for one, sites in measured.items():
        is_higher = sites.pooled > best.pooled + policy.margin(one, best.pooled, extra=loss_noise(best.num_tokens))
        if is_higher and (not one.is_finished or best.harms_no_site(instead_of=sites)):
            losers[one] = f"its loss on local data is {sites.pooled:.3f}, but {_name(lowest)} has {best.pooled:.3f}"
    return losers


def _diverged(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    return {one: "it has diverged" for one in left if one.status is WeightsStatus.DIVERGED}


def _incomplete(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    return {
        one: "it has clearly less training" if one.is_finished else "it is not finished, and another model is"
        for one in left
        if not one.is_complete(left)
    }


def _replayed(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    """A public peer can list old weights under a new round, so its round alone wins nothing."""
    losses = {one: one.loss for one in left if one.loss is not None}
    return {
        one: "a model with as much training has a lower loss"
        for one, loss in losses.items()
        if one.is_public and any(other.training >= one.training and lower < loss for other, lower in losses.items())
    }


def _less_training(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    if all(one.is_finished for one in left):
        return {}
    most, round = max((one.training, one.round) for one in left)
    return {
        one: "it has less training" if one.training < most else "it is from an earlier round"
        for one in left
        if (one.training, one.round) < (most, round)
    }


def _tied(left: Collection[Candidate], policy: LossPolicy) -> Reasons:
    winner = max(left, key=lambda one: (one.status, one.root, one.training, one.round))
    known = {WeightsStatus.APPROVED: "is already approved", WeightsStatus.IN_TRAINING: "is in training here"}
    return {
        one: f"an equally good model {known.get(winner.status, 'wins the tie by its hash' if one.root else 'is published')}"
        for one in left
        if one != winner
    }


_RULES: list[Callable[[Collection[Candidate], LossPolicy], Reasons]] = [
    _rolled_back,
    _rejected,
    _higher_loss,
    _higher_local_loss,
    _diverged,
    _incomplete,
    _replayed,
    _less_training,
    _tied,
]


def _lowest(losses: dict[Candidate, float]) -> Candidate:
    return min(losses, key=lambda one: (losses[one], one.root, one.round))


def _name(candidate: Candidate) -> str:
    is_untrained = not (candidate.root or candidate.round)
    return "an untrained model" if is_untrained else f"the model of round {candidate.round}"
