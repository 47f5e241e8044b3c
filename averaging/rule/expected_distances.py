"""Chooses the rounding steps of the 4-bit format (kernels/lattice.py), by predicting the distance to the next partner.

If the prediction is too small, the partner cannot read the block. If it is too large, the weights are rounded coarsely.
"""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from averaging.defence.partner_checks import MeasuredUpdate
from kernels import lattice
from protocol.identity import PeerId

_HEADROOM = 1.7
"""Expected distance to the next partner, divided by the distance to the last one."""
_MAX_FALL, _MAX_RISE = 0.8, 2.0
"""Limits of the factor by which one exchange changes the expected distance. If a malicious partner doubles it, three
honest ones undo that."""


class ExpectedDistances:
    """The prediction for one slice of `num_values` weights."""

    def __init__(self, num_values: int) -> None:
        self._num_values = num_values
        self.per_block = torch.zeros(lattice.num_blocks(num_values))
        """fp32 [B]; `outer_step.pack` adds our own progress to it."""
        self.drift = torch.zeros(1)
        """1 after a turn without a partner, else 0."""

    def adapt(
        self,
        partners: Sequence[MeasuredUpdate],
        *,
        accepted: Sequence[MeasuredUpdate],
        proven: Mapping[PeerId, float],
        public_limit: float,
    ) -> None:
        """Learn from the partners of an exchange. Public ones count only if they were accepted, and no trusted one was.

        Args:
            proven: from `PartnerChecks.judge`.
            public_limit: the distance at which public updates are clipped.
        """
        # An unreadable partner cannot read our weights either, where our steps are no larger than its own.
        for each in partners:
            if each.is_trusted and not each.is_readable:
                self.per_block.mul_(torch.where(self._expected_by(each) >= self.per_block, _MAX_RISE, 1.0))
        for each in [each for each in accepted if each.is_trusted] or accepted:
            found = _HEADROOM * (each.squares / lattice.block_sizes(self._num_values)).sqrt()
            if_unreadable = _MAX_RISE * self._expected_by(each)
            if not each.is_trusted:  # it could otherwise double our steps in every turn
                found *= public_limit / max(each.distance, public_limit, 1e-30)
                if_unreadable.clamp_(max=_MAX_RISE * _HEADROOM * public_limit / math.sqrt(self._num_values))
            is_proven = proven.get(each.peer, 0.0) >= each.distance > 0.0
            self._follow(torch.where(each.squares < 0.0, if_unreadable, found), (each.squares >= 0.0) & is_proven)
        self.drift.fill_(float(not accepted))

    def _follow(self, found: Tensor, is_certain: Tensor) -> None:
        """A rise is not limited if the partner has passed the loss check and its update is not scaled down. Otherwise fast
        peers could not read the payloads of a slow peer until it has averaged with several of them."""
        most = torch.where(is_certain, math.inf, _MAX_RISE * self.per_block)
        self.per_block.copy_(torch.minimum(torch.maximum(found, _MAX_FALL * self.per_block), most))

    def _expected_by(self, partner: MeasuredUpdate) -> Tensor:
        return lattice.steps_of(partner.payload, self._num_values).nan_to_num(0.0) / lattice.STEP_PER_DISTANCE
