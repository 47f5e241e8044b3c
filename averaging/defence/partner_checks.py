"""Judges the partners of one exchange: by their distance (admission.py), and where needed by a loss check.

The loss check compares the loss of our weights on a short text with the loss of their mean with a partner's weights.

    trusted partner   is checked if it exceeds the limit or reports many more tokens; passing lifts its limits
    public partner    is checked if it exceeds the limit, or at random (public_partners.py); failing means refusal

A public partner also counts less if it would undo our recent progress (recent_progress.py).
"""

import functools
import math
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from averaging.config import LossCheckConfig
from averaging.defence.admission import REFUSED, Admission, Verdict
from averaging.defence.public_partners import PublicPartners
from averaging.defence.recent_progress import Lag, RecentProgress, secret_of
from protocol.identity import PeerId


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredUpdate:
    """A partner's update, and its distance to ours."""

    peer: PeerId
    round: int
    tokens: int
    is_trusted: bool
    payload: Tensor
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
        admission, public_admission: the histories of trusted and of public partners.
        base: our weights in this exchange, fp32 [N].
        motion: the distance that our own training moved them since the last exchange.
        tokens: the tokens of that training.
        shares: returns these partners' shares of the mean, if the given peers have passed the loss check.
        loss_with: returns the loss of our weights, averaged with these payloads and shares; None if it cannot be measured.
        noise_scale: factor for the allowed rise of the loss; 1 for a full model.
        lr_factor: the swarm's factor for the learning rate.
    """

    config: LossCheckConfig
    max_public_share: float
    admission: Admission
    public_admission: Admission
    public_partners: PublicPartners
    base: Tensor
    progress: RecentProgress
    motion: float
    tokens: int
    shares: Callable[[Sequence[MeasuredUpdate], Collection[PeerId]], dict[PeerId, float]]
    loss_with: Callable[[Sequence[tuple[Tensor, float]]], float | None]
    noise_scale: float
    lr_factor: float

    def judge(self, partners: Sequence[MeasuredUpdate]) -> tuple[dict[PeerId, Verdict], dict[PeerId, float]]:
        """Decide about the partners, and remember the decisions.

        Returns:
            The verdicts, and for each trusted partner that has passed the loss check, how far it may move our weights.
        """
        proven = self._proven([each for each in partners if each.is_trusted and each.is_readable])
        verdicts = {
            each.peer: self.admission.judge(
                each.peer, each.distance, own=self.motion, proven=proven.get(each.peer, 0.0)
            )
            if each.is_trusted
            else self._judge_public(each)
            for each in partners
        }
        return verdicts, proven

    @functools.cached_property
    def _own_loss(self) -> float | None:
        return self.loss_with([])

    def _judge_public(self, partner: MeasuredUpdate) -> Verdict:
        """A slow partner is expected to lag, and counts little anyway. So it is not refused for that."""
        lag = self.progress.lag_of(partner.payload, self.base) if partner.is_readable else Lag()
        is_slow = self.config.unequal_token_ratio * partner.tokens < self.tokens
        if (lag.is_old and not is_slow) or not self._passes_as_public(partner):
            return REFUSED
        verdict = self.public_admission.judge(partner.peer, partner.distance, own=self.motion)
        return replace(verdict, weight=lag.weight * verdict.weight)

    def _passes_as_public(self, partner: MeasuredUpdate) -> bool:
        """The check uses the largest share that a public partner can have, because damage is then easiest to see."""
        limit = self.public_admission.limit(self.motion)
        if not partner.is_readable or not partner.distance * limit:
            return True  # `Admission` gives it no influence
        secret = secret_of(self.base) + partner.peer.encode()
        is_due = random.Random(secret).random() < self.public_partners.check_share(partner.peer)
        if not is_due and partner.distance <= limit:
            return True
        share = self.max_public_share * min(1.0, limit / partner.distance)
        if (before := self._own_loss) is None or (after := self.loss_with([(partner.payload, share)])) is None:
            return False
        has_passed = after < before + self.noise_scale * self.config.max_public_loss_rise * abs(before)
        self.public_partners.count_check(partner.peer, has_passed=has_passed)
        return has_passed

    def _proven(self, trusted: Sequence[MeasuredUpdate]) -> dict[PeerId, float]:
        """Partners are checked together first, which is quicker and less noisy. If that fails, each is checked alone."""
        limit = self.admission.limit(self.motion)
        many = self.config.unequal_token_ratio * max(self.tokens, 1)
        checked = [each for each in trusted if each.distance > limit or each.tokens > many]
        norm = float(torch.linalg.vector_norm(self.base)) if checked else 0.0
        checked = [each for each in checked if 0.0 < each.distance <= self.config.max_relative_distance * norm]
        if not checked:
            return {}
        # A pipeline stage has no loss. If it has never trained, it accepts any distance.
        if (before := self._own_loss) is None:
            return {} if limit else {each.peer: each.distance for each in checked}
        most = min(self.admission.plausible_distance(), norm)  # because a short text does not show all damage
        highest_loss = before + self.noise_scale * self.config.max_trusted_loss_rise * self.lr_factor * abs(before)

        def pass_together(group: Sequence[MeasuredUpdate]) -> bool:
            shares = self.shares(group, {each.peer for each in group})
            loss = self.loss_with([(p.payload, shares[p.peer] * min(1.0, most / p.distance)) for p in group])
            return loss is not None and loss < highest_loss

        if not pass_together(checked):
            checked = [each for each in checked if len(checked) > 1 and pass_together([each])]
        return {each.peer: min(each.distance, most) for each in checked}
