"""Chooses the rounding steps of the 4-bit format (kernels/lattice.py), by predicting the distance to the next partner.

If the prediction is too small, the partner cannot read the block. If it is too large, the weights are rounded coarsely.
"""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from averaging.config import RoundingConfig
from averaging.defence.partner_checks import MeasuredUpdate
from kernels import lattice
from protocol.identity import PeerId


class ExpectedDistances:
    """The prediction for one slice of `num_values` weights."""

    def __init__(self, num_values: int, *, config: RoundingConfig) -> None:
        self._config = config
        self._num_values = num_values
        self.per_block = torch.zeros(lattice.num_blocks(num_values))
        """fp32 [B]; `outer_step.pack` adds our own progress to it."""
        self.drift = torch.zeros(1)
        """1 after a round of this slice without a partner, else 0."""

    def adapt(
        self,
        partners: Sequence[MeasuredUpdate],
        *,
        accepted: Sequence[MeasuredUpdate],
        proven: Mapping[PeerId, float],
        limit: float,
    ) -> None:
        """Learn from the partners of an exchange. Public ones count only if they were accepted.

        Args:
            proven: from `PartnerChecks.judge`.
            limit: the distance at which updates are clipped.
        """
        config = self._config
        # An unreadable partner cannot read our weights either, where our steps are no larger than its own.
        for each in partners:
            if each.is_trusted and not each.is_readable:
                self.per_block.mul_(torch.where(self._expected_by(each) >= self.per_block, config.max_rise_factor, 1.0))
        for each in accepted:
            found = config.headroom * (each.squares / lattice.block_sizes(self._num_values)).sqrt()
            if_unreadable = config.max_rise_factor * self._expected_by(each)
            if not each.is_trusted:  # it could otherwise double our steps in every exchange
                most = max(limit, proven.get(each.peer, 0.0))
                found *= most / max(each.distance, most, 1e-30)
                if_unreadable.clamp_(max=config.max_rise_factor * config.headroom * most / math.sqrt(self._num_values))
            is_proven = proven.get(each.peer, 0.0) >= each.distance > 0.0
            self._follow(torch.where(each.squares < 0.0, if_unreadable, found), (each.squares >= 0.0) & is_proven)
        self.drift.fill_(float(not accepted))

    def _follow(self, found: Tensor, is_certain: Tensor) -> None:
        """A rise is not limited if the partner has passed the loss check and its update is not scaled down. Otherwise fast
        peers could not read the payloads of a slow peer until it has averaged with several of them."""
        most = torch.where(is_certain, math.inf, self._config.max_rise_factor * self.per_block)
        least = self._config.min_fall_factor * self.per_block
        self.per_block.copy_(torch.minimum(torch.maximum(found, least), most))

    def _expected_by(self, partner: MeasuredUpdate) -> Tensor:
        return lattice.steps_of(partner.payload, self._num_values).nan_to_num(0.0) / lattice.STEP_PER_DISTANCE
