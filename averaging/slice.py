"""The averaging rule, and the state that one peer keeps for one slice of the weights (averaging/replica.py).

    in the slice's turn:        v ← μ·v + (θ − base)     (outer momentum, of this peer's own progress)
                                θ ← θ + b·v              (b follows the size of the swarm, see swarm_size.py)
                                base ← θ                 (the training of θ continues during the exchange)
    when the exchange is done:  m ← mean of the partners' weights and `base`, weighted by tokens
                                θ ← θ + (m − base)       (so the steps taken during the exchange are kept)
                                base ← m

With a few partners per round, this is gossip with outer momentum, as in NoLoCo (arXiv 2506.10911). With all peers as
partners and equal b, it is DiLoCo (arXiv 2311.08105), because the mean of all v is the momentum of the mean progress.

The pull towards the partners, m − base, is left out of v. It is large between peers of unequal speed, and momentum would
make them overshoot. `base` (fp32) and v (bf16) are in main memory.
"""

from __future__ import annotations

import functools
import hashlib
import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from averaging.admission import Admission, Verdict
from averaging.public_partners import PublicPartners
from averaging.swarm_size import SwarmSize
from kernels import lattice, outer_step
from kernels.huge_pages import in_huge_pages
from protocol.identity import PeerId

OUTER_MOMENTUM = 0.85
"""μ: the share of the outer momentum that is kept from one turn of a slice to the next."""

_LAG_WEIGHT = 0.5
"""Weight of a partner whose round is one before or after ours. That is possible only if there is a single slice."""

_MANY_TOKENS = 2.0
"""A partner that reports more than this many times our tokens must pass a loss check (see `Slice._proven`)."""

_NOISE = 0.03
"""In the loss check, the loss may rise by this share, because the loss on a short text is noisy. It is multiplied by
the swarm's factor for the learning rate, because larger steps make the weights of honest partners noisier, too."""

MAX_PUBLIC_SHARE = 0.5
"""All public partners of a round together have at most this share of the mean."""

_PUBLIC_NOISE = 0.005
"""The loss of the mean with a public partner may be higher than our own by this share.

Both shares hold for the whole model. They are divided by √(number of slices), as the noise is if only one slice changes."""

_MAX_DISTANCE = 8.0
"""Partners that are farther away than this many times the norm of our weights get no loss check. In the first rounds, the
weights of a fast peer become several times as large as those of a slow one."""

# The 4-bit format needs the expected distance to a partner.
_HEADROOM = 1.7
"""Expected distance to the next partner, divided by the distance to the last one."""
_MAX_FALL, _MAX_RISE = 0.8, 2.0
"""Limits of the factor by which one exchange changes the expected distance. If a malicious partner doubles it, three
honest ones undo that."""

_PIECE = 1 << 20
"""Number of weights that are processed at a time. All at once would need memory for copies of the slice."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """What a peer sends for one round.

    Args:
        round: the round just finished, counted from 0.
        tokens: training tokens since the slice's last turn; they determine the weight in the mean.
        payload: the encoded weights of the slice.
        distance: the distance to a partner's weights for which they are encoded; the mean of all blocks.
        encode_for: encodes the same weights for a larger distance. Any thread may call it.
    """

    round: int
    tokens: int
    payload: memoryview
    distance: float = 0.0
    encode_for: Callable[[float], memoryview] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteUpdate:
    """The update of a partner. Its payload has the right length and is writable, but may contain any bytes. `tokens`
    cannot be checked. `is_trusted` is false if the partner has a public invitation."""

    peer: PeerId
    round: int
    tokens: int
    payload: memoryview
    is_trusted: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What one `apply` did.

    Args:
        kind: alone: there was no partner; averaged; clipped: every accepted update was scaled down; refused: no
            update was used.
        verdicts: one per partner.
        unreadable_share: share of the blocks in the partners' payloads that were unreadable.
    """

    kind: Literal["alone", "averaged", "clipped", "refused"]
    verdicts: Mapping[PeerId, Verdict]
    unreadable_share: float = 0.0


@dataclass(frozen=True, slots=True)
class _Measured:
    """A partner's update and its distance to ours.

    Args:
        squares: squared distance of each block, from `outer_step.measure`.
        distance: L2 norm of its weights minus ours; infinite if it is unreadable.
    """

    update: RemoteUpdate
    payload: Tensor
    squares: Tensor
    distance: float

    @property
    def peer(self) -> PeerId:
        return self.update.peer


class Slice:
    """Averaging state of one slice. Not thread-safe: call it from the thread that trains, between two inner steps.

    Args:
        theta: θ, fp32 or bf16 [N], contiguous, on any device; read by `pack` and corrected in place by `apply`.
        base: θ after its last turn, until `apply` replaces it by the mean; fp32 [N], in main memory; changed in place.
        admission: limits how far a partner can move θ.
        loss: returns the model's loss on a short text with other values for θ, or None if it cannot be measured. It
            decides whether partners beyond the limits of `admission` are accepted.
        num_slices: of the whole model.
    """

    def __init__(
        self,
        theta: Tensor,
        *,
        base: Tensor,
        admission: Admission,
        loss: Callable[[Tensor], float | None],
        swarm_size: SwarmSize,
        num_slices: int,
    ) -> None:
        self.theta = theta
        self.base = base
        self.admission = admission
        self.swarm_size = swarm_size
        self.public_partners = PublicPartners()
        self.is_behind = False
        """See `Replica.fall_behind`."""
        self._loss = loss
        self._noise_scale = 1.0 / math.sqrt(num_slices)
        self._momentum = torch.zeros(theta.numel(), dtype=torch.bfloat16)
        """The outer momentum v, bf16 [N], in main memory."""
        self._distance = torch.zeros(lattice.num_blocks(theta.numel()))
        """Expected distance to a partner's weights in each block, fp32 [B] (see kernels/outer_step.py)."""
        self._drift = torch.zeros(1)
        """1 after a turn without a partner, else 0."""
        self._packed: Update | None = None
        """Our update while it is exchanged. So only such slices need memory for a payload."""
        self._motion = 0.0

    @property
    def payload_bytes(self) -> int:
        """Exact number of bytes that a peer sends to each partner."""
        return lattice.payload_bytes(self.theta.numel())

    @property
    def _payload(self) -> Tensor:
        assert self._packed is not None
        return torch.frombuffer(self._packed.payload, dtype=torch.uint8)

    def take_momentum_step(self) -> None:
        """Add the progress since the last turn to the outer momentum, and move θ along it. Call this before `pack`.

        A peer that trains alone takes no such step, and keeps no momentum.
        """
        step = self.swarm_size.gains.momentum_step
        if not step:
            self._momentum.zero_()
            return
        vectors = (torch.split(vector, _PIECE) for vector in (self.theta, self.base, self._momentum))
        for theta, base, momentum in zip(*vectors, strict=True):
            weights = theta.cpu().float()
            velocity = (weights - base).add_(momentum, alpha=OUTER_MOMENTUM)
            momentum.copy_(velocity)
            outer_step.write_rounded(theta, velocity.mul_(step).add_(weights))

    def undo_training(self) -> None:
        """Set θ back to `base`, and discard the outer momentum. Call this if θ is no longer finite."""
        self.theta.copy_(self.base)
        self._momentum.zero_()

    def pack(self, *, round: int, tokens: int) -> Update:
        """Copy θ to `base`, and encode it for the partners. The arguments are those of `Update`.

        Raises:
            FloatingPointError: θ is not finite. `base` is unchanged, and the caller should call `undo_training`.
        """
        if not math.isfinite(float(torch.linalg.vector_norm(self.theta))):
            raise FloatingPointError("the weights are not finite after this round")
        theta = self.theta.cpu().float()
        payload = in_huge_pages(torch.empty(self.payload_bytes, dtype=torch.uint8))
        self._motion = outer_step.pack(theta, self.base, self._distance, payload, drift=float(self._drift))
        self._packed = Update(
            round=round,
            tokens=tokens,
            payload=payload.numpy().data,
            distance=float(self._distance.mean()),
            encode_for=self._encode_for,
        )
        return self._packed

    def _encode_for(self, distance: float) -> memoryview:
        payload = torch.empty(self.payload_bytes, dtype=torch.uint8)
        outer_step.pack(self.base, self.base.clone(), self._distance.clamp(min=distance), payload, drift=0.0)
        return payload.numpy().data

    def apply(self, own: Update, partners: Sequence[RemoteUpdate]) -> Outcome:
        """Average the weights of our update with those of the partners. If our weights were replaced since `pack`, all
        partners are refused.

        Args:
            own: what `pack` has returned.
            partners: the updates of committed exchanges; none if there was no partner.
        """
        if own is not self._packed:
            verdicts = {each.peer: Verdict(kind="refused", weight=0.0) for each in partners}
            return Outcome(kind="refused" if verdicts else "alone", verdicts=verdicts)
        outcome = self._judge_and_average(own, partners)
        self._packed = None
        return outcome

    def _judge_and_average(self, own: Update, partners: Sequence[RemoteUpdate]) -> Outcome:
        waiting = {p.peer for p in partners if not p.is_trusted and self.public_partners.is_on_probation(p.peer)}
        measured = [self._measure(p) for p in sorted(partners, key=lambda each: each.peer) if p.peer not in waiting]
        own_loss = functools.cache(lambda: self._loss(self.base))
        trusted = [each for each in measured if each.update.is_trusted and each.distance < math.inf]
        proven = self._proven(own, trusted, own_loss)
        verdicts = dict.fromkeys(waiting, Verdict(kind="probation", weight=0.0))
        for each in measured:
            verdicts[each.peer] = Verdict(kind="refused", weight=0.0)
            if each.update.is_trusted or self._passes_as_public(each, own_loss):
                lifted = proven.get(each.peer, 0.0)
                verdicts[each.peer] = self.admission.judge(each.peer, each.distance, own=self._motion, proven=lifted)
        accepted = [each for each in measured if verdicts[each.peer].kind != "refused"]
        self._coarsen_for([each for each in measured if each.distance == math.inf], has_partner=bool(accepted))
        shares = self._shares(own, accepted, proven=proven)
        public_scale = _public_scale(accepted, shares)
        shares = {peer: share * verdicts[peer].weight for peer, share in shares.items()}
        if accepted:
            scales = {each.peer: 1.0 if each.update.is_trusted else public_scale for each in accepted}
            self._average([(each.payload, scales[each.peer] * shares[each.peer]) for each in accepted])
        if own.tokens:  # if no step has ended since the last turn, the shares say nothing about the speeds
            own_share = 1.0 - sum(shares.values())
            self.swarm_size.count_round({peer: share / own_share for peer, share in shares.items()})
        for each in accepted:
            self._adapt_distance(each, is_proven=proven.get(each.peer, 0.0) >= each.distance > 0.0)
        self._drift.fill_(float(not accepted))
        self.is_behind = self.is_behind and not accepted
        num_unreadable = sum(int((each.squares < 0.0).sum()) for each in measured)
        return Outcome(
            kind=_kind({verdict.kind for verdict in verdicts.values()}),
            verdicts=verdicts,
            unreadable_share=num_unreadable / max(sum(each.squares.numel() for each in measured), 1),
        )

    def state_dict(self) -> dict[str, Tensor]:
        """The tensors that only this slice has. They are not copies."""
        return {"momentum": self._momentum, "distance": self._distance, "drift": self._drift}

    def start_from(self, weights: Tensor) -> None:
        """Replace our weights by those of another peer, fp32 [N], and forget the momentum and all distances."""
        self.base.copy_(weights)
        self.theta.copy_(weights)
        self._momentum.zero_()
        self._distance.zero_()
        self._drift.zero_()
        self.admission.forget_distances()
        self._packed = None

    def _measure(self, partner: RemoteUpdate) -> _Measured:
        assert partner.payload.nbytes == self.payload_bytes
        payload = torch.frombuffer(partner.payload, dtype=torch.uint8)
        squares = outer_step.measure(self.base, self._payload, payload)
        if 2 * int((squares < 0.0).sum()) > len(squares):
            return _Measured(partner, payload, squares, math.inf)
        return _Measured(partner, payload, squares, math.sqrt(float(squares.clamp(min=0.0).double().sum())))

    def _coarsen_for(self, unreadable: Sequence[_Measured], *, has_partner: bool) -> None:
        """The rounding steps of these partners are too small for our distance. Where ours are no larger, they cannot read
        our weights either, so enlarge them.

        Public partners could make our payloads useless in this way. So only one counts, and only if we had no other partner.
        """
        public = [] if has_partner else [each for each in unreadable if not each.update.is_trusted]
        for each in [*(each for each in unreadable if each.update.is_trusted), *public[:1]]:
            self._distance.mul_(torch.where(self._expected_by(each.payload) >= self._distance, _MAX_RISE, 1.0))

    def _passes_as_public(self, partner: _Measured, own_loss: Callable[[], float | None]) -> bool:
        """Run the loss check for a public partner, if it is due or the partner is far away; returns False if it fails.

        The check uses the largest share that a public partner can have, because damage is then easiest to see.
        """
        limit = self.admission.limit(self._motion)
        if partner.distance == math.inf or not partner.distance * limit:
            return True  # `Admission` gives it no influence
        # The partner knows our weights only rounded, so it cannot predict this number.
        secret = hashlib.sha256(self.base[:1024].numpy().tobytes() + partner.peer.encode()).digest()
        is_due = random.Random(secret).random() < self.public_partners.check_share(partner.peer)
        if not is_due and partner.distance <= limit:
            return True
        share = MAX_PUBLIC_SHARE * min(1.0, limit / partner.distance)
        if (before := own_loss()) is None or (after := self._loss(self._mean_with([(partner.payload, share)]))) is None:
            return False
        has_passed = after < (1.0 + self._noise_scale * _PUBLIC_NOISE) * before
        self.public_partners.count_check(partner.peer, has_passed=has_passed)
        return has_passed

    def _proven(
        self, own: Update, partners: Sequence[_Measured], own_loss: Callable[[], float | None]
    ) -> dict[PeerId, float]:
        """Run the loss check for the trusted partners that are beyond the limit or report many more tokens than we do.

        Partners pass if the mean of their weights and ours does not have a higher loss on a short text than ours. They
        are checked together first, because that is quicker and less noisy. If that fails, each is checked alone.

        Returns:
            For each partner that has passed, the distance by which it may move our weights.
        """
        limit = self.admission.limit(self._motion)
        many = _MANY_TOKENS * max(own.tokens, 1)
        checked = [each for each in partners if each.distance > limit or each.update.tokens > many]
        norm = float(torch.linalg.vector_norm(self.base)) if checked else 0.0
        checked = [each for each in checked if 0.0 < each.distance <= _MAX_DISTANCE * norm]
        if not checked:
            return {}
        # A pipeline stage has no loss. If it has never trained, it accepts any distance.
        if (before := own_loss()) is None:
            return {} if limit else {each.peer: each.distance for each in checked}
        most = min(self.admission.plausible_distance(), norm)  # because a short text does not show all damage
        highest_loss = (1.0 + self._noise_scale * _NOISE * self.swarm_size.gains.learning_rate) * before

        def pass_together(group: Sequence[_Measured]) -> bool:
            shares = self._shares(own, group, proven={each.peer for each in group})
            mean = self._mean_with(
                [(each.payload, shares[each.peer] * min(1.0, most / each.distance)) for each in group]
            )
            after = self._loss(mean)
            return after is not None and after < highest_loss

        if not pass_together(checked):
            checked = [each for each in checked if len(checked) > 1 and pass_together([each])]
        return {each.peer: min(each.distance, most) for each in checked}

    def _shares(self, own: Update, partners: Sequence[_Measured], *, proven: Collection[PeerId]) -> dict[PeerId, float]:
        """Each partner's share of the mean: in proportion to its tokens, and less if it is in another round."""
        claims = {each.peer: each.update.tokens for each in partners}
        shares = self.admission.token_shares(own.tokens, claims, proven=proven)
        return {each.peer: shares[each.peer] * _LAG_WEIGHT ** abs(each.update.round - own.round) for each in partners}

    def _average(self, partners: Sequence[tuple[Tensor, float]]) -> None:
        """Average with the partners' payloads, each with its share of the mean."""
        if self.theta.device.type == "cpu" and self.theta.dtype == torch.float32:
            outer_step.step(self.theta, self.base, self._payload, partners)
        else:
            self._move_to(self._mean_with(partners))

    def _mean_with(self, partners: Sequence[tuple[Tensor, float]]) -> Tensor:
        mean = self.base.clone()
        outer_step.step(mean, mean, self._payload, partners)
        return mean

    def _move_to(self, mean: Tensor) -> None:
        """Like `outer_step.step`, for any θ. In pieces, because a GPU may have no room for a second copy of the slice."""
        vectors = (torch.split(vector, _PIECE) for vector in (self.theta, self.base, mean))
        for theta, base, new in zip(*vectors, strict=True):
            outer_step.write_rounded(theta, theta.float().sub_(base.to(theta.device)).add_(new.to(theta.device)))
        self.base.copy_(mean)

    def _adapt_distance(self, partner: _Measured, *, is_proven: bool) -> None:
        """Update each block's expected distance: 1.7 times the measured distance, or, if the block is unreadable, twice
        the distance that the partner expected.

        The change per exchange is limited. A rise is not limited if the partner has passed the loss check and its update
        is not scaled down. Otherwise fast peers could not read the payloads of a slow peer until it has averaged with
        several of them.
        """
        distance = self._distance
        found = _HEADROOM * (partner.squares / lattice.block_sizes(self.theta.numel())).sqrt()
        found = torch.where(partner.squares < 0.0, _MAX_RISE * self._expected_by(partner.payload), found)
        most = torch.where((partner.squares >= 0.0) & is_proven, math.inf, _MAX_RISE * distance)
        distance.copy_(torch.minimum(torch.maximum(found, _MAX_FALL * distance), most))

    def _expected_by(self, payload: Tensor) -> Tensor:
        """The distance that the sender of a payload expected in each block, fp32 [B]."""
        return lattice.steps_of(payload, self.theta.numel()).nan_to_num(0.0) / lattice.STEP_PER_DISTANCE


def _public_scale(accepted: Sequence[_Measured], shares: Mapping[PeerId, float]) -> float:
    """The factor for the shares of public partners, so that they add up to at most MAX_PUBLIC_SHARE before clipping."""
    total = sum(shares[each.peer] for each in accepted if not each.update.is_trusted)
    return MAX_PUBLIC_SHARE / max(total, MAX_PUBLIC_SHARE)


def _kind(verdicts: set[str]) -> Literal["alone", "averaged", "clipped", "refused"]:
    if not verdicts:
        return "alone"
    if "averaged" in verdicts:
        return "averaged"
    return "clipped" if "clipped" in verdicts else "refused"
