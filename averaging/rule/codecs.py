"""The codecs: how the weights of a slice are sent.

A new one needs `payload_bytes`, `encode` and `decode`, and entries in `CODECS` and `CODEC_FORMATS`.
The difference to a partner is computed from the two payloads of that exchange, and not from our exact weights. So both
partners compute the same difference, and rounding does not change their mean.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from averaging.config import RoundingConfig
from averaging.defence.partner_checks import MeasuredUpdate
from kernels import lattice, lattice_ops
from kernels.huge_pages import in_huge_pages
from kernels.lattice_ops import PayloadPair
from protocol.identity import PeerId


class WeightCodec(ABC):
    """The codec of one slice. Weights are fp32 [N] in RAM, and payloads are uint8 [payload_bytes].
    `base` is always the weights that this peer has packed."""

    def __init__(self, num_values: int, *, config: RoundingConfig) -> None:
        self._num_values = num_values
        self._config = config

    @property
    @abstractmethod
    def payload_bytes(self) -> int:
        """Exact number of bytes that a peer sends to each partner."""

    @abstractmethod
    def encode(self, weights: Tensor, *, distance: float = 0.0) -> Tensor:
        """A new payload for a partner whose `expected_distance` is `distance`. Any thread may call this."""

    @abstractmethod
    def decode(self, payload: Tensor, base: Tensor) -> Tensor:
        """The weights in a payload, which may have any bytes. Unreadable ones are not finite."""

    def pack(self, theta: Tensor, base: Tensor) -> tuple[Tensor, float]:
        """Copy θ to `base`. Returns its payload, and its distance (L2 norm) to the old `base`."""
        motion = self.update_base(theta, base)
        return self.encode(base), motion

    def update_base(self, theta: Tensor, base: Tensor) -> float:
        """Like `pack`, without the payload. `encode(base)` gives the same one later."""
        motion = float(torch.dist(theta, base))
        base.copy_(theta)
        return motion

    def measure(self, base: Tensor, payloads: PayloadPair) -> Tensor:
        """The squared distance to a partner in each block of 256 weights, fp32 [B]; −1 for an unreadable block."""
        return self._difference(base, payloads)[1]

    def average(self, theta: Tensor, base: Tensor, partners: Sequence[tuple[PayloadPair, float]]) -> None:
        """Replace `base` by its mean with the partners, each with its fraction, and move θ as far. θ may be `base` itself."""
        mean = base.clone()
        for payloads, fraction in partners:
            mean.add_(self._difference(base, payloads)[0], alpha=fraction)
        theta.sub_(base).add_(mean)
        base.copy_(mean)

    def _difference(self, base: Tensor, payloads: PayloadPair) -> tuple[Tensor, Tensor]:
        """The partner's weights minus ours, with zeros in unreadable blocks; and the result of `measure`."""
        blocks = lattice.in_blocks(self.decode(payloads.theirs, base) - self.decode(payloads.ours, base))
        squares = torch.linalg.vector_norm(blocks, dim=1).square().nan_to_num(-1.0, -1.0)
        blocks[squares < 0.0] = 0.0
        return blocks.view(-1)[: len(base)], squares

    # ---- for codecs whose rounding depends on the distance between the peers

    @property
    def expected_distance(self) -> float:
        """The distance per weight (root mean square) for which the last payload was packed."""
        return 0.0

    def adapt(  # noqa: B027  # most codecs learn nothing
        self,
        partners: Sequence[MeasuredUpdate],
        *,
        accepted: Sequence[MeasuredUpdate],
        proven: Mapping[PeerId, float],
        limit: float,
    ) -> None:
        """Learn from the partners of an exchange.

        Args:
            proven: from `PartnerChecks.judge`.
            limit: the distance at which updates are clipped.
        """

    def state_dict(self) -> dict[str, Tensor]:
        """What `adapt` has learnt. These are not copies; they are set to zero when the weights are replaced."""
        return {}


class ExactCodec(WeightCodec):
    """Sends fp32, as a control for experiments."""

    @property
    def payload_bytes(self) -> int:
        return 4 * self._num_values

    def encode(self, weights: Tensor, *, distance: float = 0.0) -> Tensor:
        return weights.clone().view(torch.uint8)

    def decode(self, payload: Tensor, base: Tensor) -> Tensor:
        return payload.view(torch.float32)


class LatticeCodec(WeightCodec):
    """Sends 4 bits per weight (kernels/lattice.py). It packs, measures and averages in one pass each (kernels/lattice_ops.py).

    Its rounding steps follow from a prediction of the distance to the next partner. If that is too small, the partner cannot
    read the block. If it is too large, the weights are rounded coarsely.
    """

    def __init__(self, num_values: int, *, config: RoundingConfig) -> None:
        super().__init__(num_values, config=config)
        self._expected = torch.zeros(lattice.num_blocks(num_values))
        """The predicted distance, fp32 [B]. `lattice_ops.pack` adds our own training to it."""
        self._drift = torch.zeros(1)
        """1 after a round of this slice without a partner, else 0."""

    @property
    def payload_bytes(self) -> int:
        return lattice.payload_bytes(self._num_values)

    def encode(self, weights: Tensor, *, distance: float = 0.0) -> Tensor:
        payload = torch.empty(self.payload_bytes, dtype=torch.uint8)
        lattice_ops.pack(weights, weights.clone(), self._expected.clamp(min=distance), payload, drift=0.0)
        return payload

    def decode(self, payload: Tensor, base: Tensor) -> Tensor:
        values, is_readable = lattice.decode(payload, base)
        return values.where(is_readable.repeat_interleave(lattice.BLOCK)[: len(base)], math.nan)

    def pack(self, theta: Tensor, base: Tensor) -> tuple[Tensor, float]:
        payload = in_huge_pages(torch.empty(self.payload_bytes, dtype=torch.uint8))
        return payload, lattice_ops.pack(theta, base, self._expected, payload, drift=float(self._drift))

    def update_base(self, theta: Tensor, base: Tensor) -> float:
        return lattice_ops.pack(theta, base, self._expected, None, drift=float(self._drift))

    def measure(self, base: Tensor, payloads: PayloadPair) -> Tensor:
        return lattice_ops.measure(base, payloads)

    def average(self, theta: Tensor, base: Tensor, partners: Sequence[tuple[PayloadPair, float]]) -> None:
        lattice_ops.average(theta, base, partners)

    @property
    def expected_distance(self) -> float:
        return float(self._expected.mean())

    def state_dict(self) -> dict[str, Tensor]:
        return {"distance": self._expected, "drift": self._drift}

    def adapt(
        self,
        partners: Sequence[MeasuredUpdate],
        *,
        accepted: Sequence[MeasuredUpdate],
        proven: Mapping[PeerId, float],
        limit: float,
    ) -> None:
        """Public partners count only if they were accepted."""
        config = self._config
        # An unreadable partner cannot read our weights either, where our steps are no larger than its own.
        for update in partners:
            if update.is_trusted and not update.is_readable:
                self._expected.mul_(
                    torch.where(self._expected_by(update) >= self._expected, config.max_rise_factor, 1.0)
                )
        for update in accepted:
            found = config.headroom * (update.squares / lattice.block_sizes(self._num_values)).sqrt()
            if_unreadable = config.max_rise_factor * self._expected_by(update)
            if not update.is_trusted:  # it could otherwise double our steps in every exchange
                max_distance = max(limit, proven.get(update.peer, 0.0))
                found *= max_distance / max(update.distance, max_distance, 1e-30)
                if_unreadable.clamp_(
                    max=config.max_rise_factor * config.headroom * max_distance / math.sqrt(self._num_values)
                )
            is_proven = proven.get(update.peer, 0.0) >= update.distance > 0.0
            self._follow(torch.where(update.squares < 0.0, if_unreadable, found), (update.squares >= 0.0) & is_proven)
        self._drift.fill_(float(not accepted))

    def _follow(self, found: Tensor, is_certain: Tensor) -> None:
        """A rise is not limited if the partner has passed the loss check and its update is not scaled down. Otherwise fast
        peers could not read the payloads of a slow peer until it has averaged with several of them."""
        upper = torch.where(is_certain, math.inf, self._config.max_rise_factor * self._expected)
        lower = self._config.min_fall_factor * self._expected
        self._expected.copy_(torch.minimum(torch.maximum(found, lower), upper))

    def _expected_by(self, partner: MeasuredUpdate) -> Tensor:
        return lattice.steps_of(partner.payloads.theirs, self._num_values).nan_to_num(0.0) / lattice.STEP_PER_DISTANCE


CODECS: dict[str, type[WeightCodec]] = {"4bit": LatticeCodec, "fp32": ExactCodec}
"""The codecs, by the names in `CODEC_FORMATS` (protocol/run/sync_methods.py)."""
