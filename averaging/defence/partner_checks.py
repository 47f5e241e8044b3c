"""Judges the partners of one exchange: by their distance (admission.py), and where needed by a loss check.

The loss check compares the loss of our weights on a short text with the loss of their mean with a partner's weights. A
partner is checked if it exceeds its `clipping_limit` or reports many more tokens, and passing lifts its limits. A public
partner has a smaller tolerance. In a run without audits, each of its updates must pass, and that lifts no limit.

After the last step of a run, no training repairs the harm of a clipped update. So an outlier, such as a peer that has slept,
then gets no weight unless it passes with the smaller tolerance.
"""

import functools
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from averaging.config import LossCheckConfig
from averaging.defence.admission import REFUSED, Admission, AdmissionDecision
from kernels.lattice_ops import PayloadPair
from protocol.identity import PeerId

_UNAUDITED_FRACTION = 0.5
"""An unaudited update is checked with the largest fraction that it can have, because damage is then easiest to see."""
_NO_WEIGHT = AdmissionDecision(kind="clipped", weight=0.0)
"""A refusal would leave the partner's data out of our ledger, and our weights could then not become final."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredUpdate:
    """A partner's update, and its distance to ours. See `RemoteUpdate` for the first fields."""

    peer: PeerId
    tokens: int
    is_trusted: bool
    is_unaudited: bool
    is_after_training: bool
    payloads: PayloadPair
    squares: Tensor
    """Squared distance of each block; negative if the block is unreadable."""
    distance: float
    """L2 norm of its weights minus ours; infinite if most blocks are unreadable."""

    @property
    def is_readable(self) -> bool:
        return self.distance < math.inf


@dataclass(frozen=True, kw_only=True)
class PartnerChecks:
    """The checks of one exchange of one slice.

    Args:
        base: our weights in this exchange, fp32 [N].
        motion: the distance that our own training moved them since the last exchange.
        tokens: the tokens of that training.
        fractions: returns these partners' fractions of the mean, if the given peers have passed the loss check.
        loss_with: returns the loss of our weights, averaged with these payloads and fractions; None if it cannot be measured.
        last_outliers: the partners that were clipped or refused in the last exchange.
            They stay outliers, because their own distances may have raised the limit.
        noise_scale: factor for the allowed rise of the loss; 1 for a full model.
        lr_factor: the swarm's factor for the learning rate.
    """

    config: LossCheckConfig
    admission: Admission
    base: Tensor
    motion: float
    tokens: int
    fractions: Callable[[Sequence[MeasuredUpdate], Collection[PeerId]], dict[PeerId, float]]
    loss_with: Callable[[Sequence[tuple[PayloadPair, float]]], float | None]
    last_outliers: Collection[PeerId]
    noise_scale: float
    lr_factor: float

    def judge(self, partners: Sequence[MeasuredUpdate]) -> tuple[dict[PeerId, AdmissionDecision], dict[PeerId, float]]:
        """Decide about the partners, and remember the decisions.

        Returns:
            The verdicts, and for each partner whose limits the loss check has lifted, how far it may move our weights.
        """
        limit = self.admission.limit(self.motion)
        proven = self._proven([update for update in partners if update.is_readable and not update.is_unaudited])
        verdicts = {
            update.peer: REFUSED
            if update.is_unaudited and not self._passes_unaudited(update)
            else self.admission.judge(
                update.peer,
                update.distance,
                own=self.motion,
                proven=proven.get(update.peer, 0.0),
                is_trusted=update.is_trusted,
            )
            for update in partners
        }
        for update in partners:
            is_outlier = update.distance > limit or update.peer in self.last_outliers
            if update.is_after_training and is_outlier:
                fraction = self.fractions([update], proven)[update.peer] * verdicts[update.peer].weight
                if fraction and self._own_loss is not None and not self._passes([(update, fraction)], is_strict=True):
                    verdicts[update.peer] = _NO_WEIGHT
        return verdicts, proven

    @functools.cached_property
    def _own_loss(self) -> float | None:
        return self.loss_with([])

    def _passes(self, parts: Sequence[tuple[MeasuredUpdate, float]], *, is_strict: bool = False) -> bool:
        """The loss check of these partners together, each with its fraction of the mean."""
        if (before := self._own_loss) is None:
            return False
        is_lenient = not is_strict and all(update.is_trusted for update, _ in parts)
        rise = self.config.max_trusted_loss_rise * self.lr_factor if is_lenient else self.config.max_public_loss_rise
        after = self.loss_with([(update.payloads, fraction) for update, fraction in parts])
        return after is not None and after < before + self.noise_scale * rise * abs(before)

    def _passes_unaudited(self, partner: MeasuredUpdate) -> bool:
        limit = self.admission.limit(self.motion)
        if not partner.is_readable or not partner.distance * limit:
            return partner.is_readable  # without a distance or a limit, it moves nothing
        return self._passes([(partner, _UNAUDITED_FRACTION * min(1.0, limit / partner.distance))])

    def _proven(self, partners: Sequence[MeasuredUpdate]) -> dict[PeerId, float]:
        """Partners are checked together first, which is quicker and less noisy. If that fails, each is checked alone."""
        limit = self.admission.limit(self.motion)
        many = self.config.unequal_token_ratio * max(self.tokens, 1)
        for update in partners:
            self.admission.note_speed(update.peer, is_faster=update.tokens > many)
        checked = [
            update
            for update in partners
            if update.tokens > many
            or update.distance
            > self.admission.clipping_limit(update.peer, own=self.motion, is_trusted=update.is_trusted)
        ]
        norm = float(torch.linalg.vector_norm(self.base)) if checked else 0.0
        checked = [update for update in checked if 0.0 < update.distance <= self.config.max_relative_distance * norm]
        if not checked:
            return {}
        max_distance = min(self.admission.plausible_distance(), norm)  # because a short text does not show all damage
        # A pipeline stage has no loss. A slow one follows trusted replicas that train much more, or it would stay behind forever.
        if self._own_loss is None:
            trusted = [update for update in checked if update.is_trusted]
            if not limit:
                return {update.peer: update.distance for update in trusted}
            ahead = [update for update in trusted if update.tokens > many and self.admission.is_straggler]
            return {update.peer: min(update.distance, max_distance) for update in ahead}

        def pass_together(group: Sequence[MeasuredUpdate]) -> bool:
            fractions = self.fractions(group, {update.peer for update in group})
            return self._passes(
                [(update, fractions[update.peer] * min(1.0, max_distance / update.distance)) for update in group]
            )

        if not pass_together(checked):
            checked = [update for update in checked if len(checked) > 1 and pass_together([update])]
        return {update.peer: min(update.distance, max_distance) for update in checked}
