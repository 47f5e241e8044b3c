"""One outer step of one slice of the weights (replica.py), while the training of θ goes on.

    in the slice's round:       θ ← outer.before_exchange(θ, base)
                                base ← θ                 (the codec packs this for the partners)
    when the exchange is done:  m ← mean of the partners' weights and `base`, weighted by tokens
                                φ ← outer.after_exchange(m)
                                θ ← θ + (φ − base)       (so the steps taken during the exchange are kept)
                                base ← φ

The outer optimizer (outer_optimizers.py) and the codec (codecs.py) can be replaced. defence/partner_checks.py decides which
partners count.

An update that arrives before the others moves θ at once (`Slice.add`). `base` changes only at the end, so the order of
arrival does not change the mean.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from averaging.config import AveragingConfig
from averaging.defence.admission import REFUSED, Admission, AdmissionDecision
from averaging.defence.partner_checks import MeasuredUpdate, PartnerChecks
from averaging.defence.steady_harm import SteadyHarm
from averaging.rule.codecs import WeightCodec
from averaging.rule.outer_optimizers import OuterOptimizer
from kernels.lattice_ops import PayloadPair
from kernels.stochastic_rounding import copy_rounded, write_rounded
from protocol.identity import PeerId
from protocol.run.records import LedgerState

OutcomeKind = Literal["alone", "averaged", "clipped", "refused"]

_CHUNK = 1 << 20
"""Number of weights that are processed at a time. All at once would need memory for copies of the slice."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """What a peer sends for one round.

    Args:
        round: the round just finished, counted from 0.
        tokens: training tokens since the slice's last exchange; they determine the weight in the mean.
        payload: the encoded weights of the slice.
        distance: the distance to a partner's weights for which they are encoded; the mean of all blocks.
        encode_for: encodes the same weights for a larger distance. Any thread may call it.
        fill_payload: if the peer was alone, the payload has only zeros until this is called. Any thread may call it.
        ledger: the training in these weights. `Partners` adds it to the copy that it sends; a public peer sends none.
    """

    round: int
    tokens: int
    payload: memoryview
    distance: float = 0.0
    encode_for: Callable[[float], memoryview] | None = None
    fill_payload: Callable[[], object] | None = None
    ledger: LedgerState | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteUpdate:
    """The update of a partner. Its payload has the right length and is writable, but may contain any bytes. `tokens`
    cannot be checked. `is_trusted` is false if the partner has a public invitation, and `is_unaudited` is true if
    such a partner counts although no audit has verified it."""

    peer: PeerId
    round: int
    tokens: int
    payload: memoryview
    own_payload: memoryview | None = None
    """What this partner has got from us, which may be a coarser encoding. None stands for `Update.payload`."""
    is_trusted: bool = True
    is_unaudited: bool = False
    is_after_training: bool = False
    """Whether it is averaged after this peer's last step of the run."""
    ledger: LedgerState | None = None
    """The training in these weights. It cannot be checked, so it counts only if the partner is trusted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What one `apply` did.

    Args:
        kind: alone: there was no partner; averaged; clipped: every accepted update was scaled down; refused: no
            update was used.
        verdicts: one per partner.
        unreadable_fraction: fraction of the blocks in the partners' payloads that were unreadable.
        harmful: the partners that have now exceeded the bound on steady harm.
    """

    kind: OutcomeKind
    verdicts: Mapping[PeerId, AdmissionDecision]
    unreadable_fraction: float = 0.0
    harmful: Collection[PeerId] = ()


@dataclass(slots=True, kw_only=True)
class _PendingExchanges:
    """The exchanges of a slice that are in progress. So only such slices need memory for payloads."""

    own: Update
    needs_outer_step: bool = False
    """Whether `OuterOptimizer.after_exchange` is due. The averaging after the last round has no outer steps."""
    measured: list[MeasuredUpdate] = field(default_factory=list)
    verdicts: dict[PeerId, AdmissionDecision] = field(default_factory=dict)
    proven: dict[PeerId, float] = field(default_factory=dict)
    """See `PartnerChecks.judge`."""
    added: dict[PeerId, float] = field(default_factory=dict)
    """The partners' fractions that θ already has."""

    @property
    def accepted(self) -> list[MeasuredUpdate]:
        return [update for update in self.measured if self.verdicts[update.peer].kind != "refused"]


class Slice:
    """Averaging state of one slice. Not thread-safe: call it between two inner steps, or inside `standing_in`.

    Args:
        theta: θ, fp32 or bf16 [N], contiguous, on any device; read by `pack` and corrected in place by `apply`.
        base: θ after its last exchange, until `apply` replaces it by the mean; fp32 [N], in RAM; changed in place.
        outer: it does not cover buffers at the end of θ, which are only averaged.
        loss: returns the model's loss on a short text with other values for θ, or None if it cannot be measured. It
            decides whether partners beyond the limits of `admission` are accepted.
        num_slices: of the full model.
    """

    def __init__(
        self,
        theta: Tensor,
        *,
        base: Tensor,
        outer: OuterOptimizer,
        codec: WeightCodec,
        loss: Callable[[Tensor], float | None],
        num_slices: int,
        config: AveragingConfig,
    ) -> None:
        self._defence = defence = config.defence
        self.outer = outer
        self._learnt = slice(outer.span.stop - outer.span.start)
        self._codec = codec
        self.theta = theta
        self.base = base
        self.admission = Admission(defence.admission)
        """Limits how far a partner can move θ."""
        self.swarm_size = outer.swarm_size
        self.harm = SteadyHarm(defence.harm)
        self.is_behind = False
        """See `Replica.fall_behind`."""
        self._loss = loss
        self._noise_scale = 1.0 / math.sqrt(num_slices)
        """The noise of the loss is smaller by this factor if only one slice changes."""
        self._pending: _PendingExchanges | None = None
        self._motion = self._outer_motion = 0.0
        """How far the weights move from one exchange to the next, and the part of `after_exchange` in that."""
        self._pace = 1.0
        self._last_verdicts: Mapping[PeerId, AdmissionDecision] = {}

    @property
    def payload_bytes(self) -> int:
        """Exact number of bytes that a peer sends to each partner."""
        return self._codec.payload_bytes

    @property
    def usual_distance(self) -> float:
        """The distance (L2 norm) up to which the update of a partner is not scaled down."""
        return self.admission.limit(self._motion)

    @contextlib.contextmanager
    def standing_in(self, weights: Tensor) -> Iterator[None]:
        """Inside the block, these weights take the place of θ. So another thread may go on training the real ones."""
        theta, self.theta = self.theta, weights
        try:
            yield
        finally:
            self.theta = theta

    def begin_outer_step(
        self, *, round: int, tokens: int, num_inner_steps: int, pace: float, is_alone: bool = False
    ) -> Update:
        """Take the first half of the outer step, and `pack` its result. `apply` takes the second half.

        Args:
            num_inner_steps: since the last outer step.
            pace: see `RoundTimes.pace`.
        """
        self._pace = pace
        self._prepare_theta(num_inner_steps)
        own = self.pack(round=round, tokens=tokens, is_alone=is_alone)
        self._pending = _PendingExchanges(own=own, needs_outer_step=tokens > 0)
        return own

    def _prepare_theta(self, num_inner_steps: int) -> None:
        theta = self.theta[self._learnt]
        weights = theta.cpu().float()
        self.outer.before_exchange(weights, self.base[self._learnt], num_inner_steps=num_inner_steps)
        if weights is not theta:
            copy_rounded(theta, weights)

    def undo_training(self) -> None:
        """Set θ back to `base`, and discard the outer optimizer's state. Call this if θ is no longer finite."""
        copy_rounded(self.theta, self.base)
        self._reset_outer_optimizer()
        if self._pending is not None:
            self._pending.added.clear()
            self._pending.needs_outer_step = False

    def pack(self, *, round: int, tokens: int, is_alone: bool = False) -> Update:
        """Copy θ to `base`, and encode it for the partners. A peer that is alone encodes it only if a partner appears.

        Raises:
            FloatingPointError: θ is not finite. `base` is unchanged, and the caller should call `undo_training`.
        """
        if not math.isfinite(float(torch.linalg.vector_norm(self.theta))):
            raise FloatingPointError("the weights are not finite after this round")
        weights, fill_payload = self.theta.cpu().float(), None
        if is_alone:
            motion = self._codec.update_base(weights, self.base)
            payload = torch.from_numpy(np.zeros(self.payload_bytes, np.uint8))  # needs no RAM until it is written
            fill_payload = functools.cache(lambda: payload.copy_(self._codec.encode(self.base)))
        else:
            payload, motion = self._codec.pack(weights, self.base)
        self._motion = motion + self._outer_motion
        own = Update(
            round=round,
            tokens=tokens,
            payload=payload.numpy().data,
            distance=self._codec.expected_distance,
            encode_for=lambda distance: self._codec.encode(self.base, distance=distance).numpy().data,
            fill_payload=fill_payload,
        )
        self._pending = _PendingExchanges(own=own)
        return own

    def add(self, own: Update, partners: Sequence[RemoteUpdate]) -> None:
        """Like `apply`, while further updates may still arrive. Only θ changes. `apply` must follow."""
        if (pending := self._pending) is not None and pending.own is own:
            self._judge(pending, partners)
            self._move_theta(pending, self._final_fractions(pending, pending.accepted))

    def apply(self, own: Update, partners: Sequence[RemoteUpdate]) -> Outcome:
        """Measure the partners' distances, judge them, and average with those that are accepted. If our weights were
        replaced since `pack`, all partners are refused.

        Args:
            own: what `pack` has returned.
            partners: the updates of all committed exchanges, including those that `add` has got.
        """
        if (pending := self._pending) is None or pending.own is not own:
            return _outcome({update.peer: REFUSED for update in partners}, [])
        self._judge(pending, partners)
        accepted = pending.accepted
        self._measure_harm(pending)
        fractions = self._final_fractions(pending, accepted)
        parts = [(update.payloads, fractions[update.peer]) for update in accepted]
        if pending.added:
            self._move_theta(pending, fractions)
            self._codec.average(self.base, self.base, parts)
        elif parts:
            self._move_to_mean(parts)
        if pending.needs_outer_step:
            self._finish_outer_step()

        if own.tokens:  # if no step has ended since the last exchange, the fractions say nothing about the speeds
            self._count_partners(pending)
        self._codec.adapt(pending.measured, accepted=accepted, proven=pending.proven, limit=self.usual_distance)
        self.is_behind = self.is_behind and not accepted
        self._last_verdicts = pending.verdicts or self._last_verdicts
        self._pending = None
        return _outcome(pending.verdicts, pending.measured)

    def has_added(self, partners: Sequence[RemoteUpdate]) -> bool:
        """Whether `apply` would leave θ as it is, because `add` has got all these updates."""
        pending = self._pending
        if type(self.outer).after_exchange is not OuterOptimizer.after_exchange:
            return False
        if pending is None or any(update.peer not in pending.verdicts for update in partners):
            return not partners
        return len(pending.added) == len(pending.accepted)

    def state_dict(self) -> dict[str, Tensor]:
        """The tensors that only this slice has. They are not copies."""
        return {**self.outer.state, **self._codec.state_dict()}

    def start_from(self, weights: Tensor) -> None:
        """Replace our weights by those of another peer, fp32 [N], and forget the outer optimizer's state and all distances."""
        self.base.copy_(weights)
        copy_rounded(self.theta, weights)
        self._reset_outer_optimizer()
        for tensor in self._codec.state_dict().values():
            tensor.zero_()
        self.admission.forget_distances()
        self.harm.forget()
        self._pending = None

    def _finish_outer_step(self) -> None:
        mean = self.base[self._learnt]
        phi = self.outer.after_exchange(mean)
        self.outer.num_steps += 1
        if phi is mean:
            return
        if not math.isfinite(motion := float(torch.dist(phi, mean))):  # `undo_training` needs a finite `base`
            self._reset_outer_optimizer()
            return
        self._outer_motion = motion
        self._shift_theta(phi)
        mean.copy_(phi)

    def _reset_outer_optimizer(self) -> None:
        self._outer_motion = 0.0
        self.outer.num_steps = 0
        for tensor in self.outer.state.values():
            tensor.zero_()

    def _measure(self, own: Update, partner: RemoteUpdate) -> MeasuredUpdate:
        assert partner.payload.nbytes == self.payload_bytes
        # A public partner could ask for a rounding that turns all our weights into zeros, and then seem to be at no distance.
        sent = partner.own_payload if partner.is_trusted else None
        payloads = PayloadPair(
            ours=torch.frombuffer(sent or own.payload, dtype=torch.uint8),
            theirs=torch.frombuffer(partner.payload, dtype=torch.uint8),
        )
        squares = self._codec.measure(self.base, payloads)
        is_readable = int((squares < 0.0).sum()) <= self._defence.max_unreadable_fraction * len(squares)
        return MeasuredUpdate(
            peer=partner.peer,
            tokens=partner.tokens,
            is_trusted=partner.is_trusted,
            is_unaudited=partner.is_unaudited,
            is_after_training=partner.is_after_training,
            payloads=payloads,
            squares=squares,
            distance=math.sqrt(float(squares.clamp(min=0.0).double().sum())) if is_readable else math.inf,
        )

    def _judge(self, pending: _PendingExchanges, partners: Sequence[RemoteUpdate]) -> None:
        """Measure and judge those partners that have no verdict yet."""
        new = sorted(
            (update for update in partners if update.peer not in pending.verdicts), key=lambda update: update.peer
        )
        measured = [self._measure(pending.own, update) for update in new]
        verdicts, proven = PartnerChecks(
            config=self._defence.loss_check,
            admission=self.admission,
            base=self.base,
            motion=self._motion,
            tokens=pending.own.tokens,
            fractions=functools.partial(self._fractions, pending.own),
            loss_with=lambda parts: self._loss(self._mean_with(parts) if parts else self.base),
            last_outliers={peer for peer, verdict in self._last_verdicts.items() if verdict.kind != "averaged"},
            noise_scale=self._noise_scale,
            lr_factor=self.swarm_size.gains.learning_rate,
        ).judge(measured)
        pending.measured += measured
        pending.verdicts |= verdicts
        pending.proven |= proven

    def _count_partners(self, pending: _PendingExchanges) -> None:
        """Update the size of the swarm. Unaudited partners are left out, because false keys could then raise our rate."""
        fractions = self._final_fractions(pending, [update for update in pending.accepted if not update.is_unaudited])
        own_fraction = 1.0 - sum(fractions.values())
        self.swarm_size.count_round({peer: fraction / own_fraction for peer, fraction in fractions.items()})

    def _measure_harm(self, pending: _PendingExchanges) -> None:
        """A peer that has not trained cannot judge, because honest partners then keep pulling it the same way."""
        for update in pending.accepted if pending.own.tokens else ():
            if not update.is_trusted and self.harm.is_due(update.peer, base=self.base, pace=self._pace):
                difference = self._mean_with([(update.payloads, 1.0)]).sub_(self.base)
                token_ratio = max(update.tokens, 1) / pending.own.tokens
                if update.peer not in pending.proven:
                    token_ratio = min(token_ratio, 1.0)  # as in `Admission.token_fractions`
                self.harm.count(update.peer, difference, base=self.base, token_ratio=token_ratio)

    def _final_fractions(self, pending: _PendingExchanges, accepted: Sequence[MeasuredUpdate]) -> dict[PeerId, float]:
        """The accepted partners' fractions of a mean with them, after clipping."""
        fractions = self._fractions(pending.own, accepted, pending.proven)
        return {peer: fraction * pending.verdicts[peer].weight for peer, fraction in fractions.items()}

    def _fractions(
        self, own: Update, partners: Sequence[MeasuredUpdate], proven: Collection[PeerId]
    ) -> dict[PeerId, float]:
        """Each partner's fraction of the mean: in proportion to its tokens."""
        return self.admission.token_fractions(
            own.tokens, {update.peer: update.tokens for update in partners}, proven=proven
        )

    def _move_to_mean(self, partners: Sequence[tuple[PayloadPair, float]]) -> None:
        """Average with the partners' payloads, each with its fraction of the mean."""
        if self.theta.device.type == "cpu" and self.theta.dtype == torch.float32:
            self._codec.average(self.theta, self.base, partners)
        else:
            self._shift_theta(mean := self._mean_with(partners))
            self.base.copy_(mean)

    def _mean_with(self, partners: Sequence[tuple[PayloadPair, float]]) -> Tensor:
        mean = self.base.clone()
        self._codec.average(mean, mean, partners)
        return mean

    def _move_theta(self, pending: _PendingExchanges, fractions: dict[PeerId, float]) -> None:
        """Give θ what it still lacks of these fractions."""
        if fractions != pending.added:
            lacking = [
                (update.payloads, fractions[update.peer] - pending.added.get(update.peer, 0.0))
                for update in pending.accepted
            ]
            self._shift_theta(self._mean_with(lacking))
            pending.added = fractions

    def _shift_theta(self, mean: Tensor) -> None:
        """θ ← θ + (mean − base), for any θ. In chunks, because a GPU may have no room for a second copy of the slice."""
        vectors = (torch.split(vector[: len(mean)], _CHUNK) for vector in (self.theta, self.base, mean))
        for theta, base, new in zip(*vectors, strict=True):
            write_rounded(theta, theta.float().sub_(base.to(theta.device)).add_(new.to(theta.device)))


def _best_kind(verdicts: Mapping[PeerId, AdmissionDecision]) -> OutcomeKind:
    kinds = {verdict.kind for verdict in verdicts.values()}
    if "averaged" in kinds:
        return "averaged"
    if "clipped" in kinds:
        return "clipped"
    return "refused" if kinds else "alone"


def _outcome(verdicts: Mapping[PeerId, AdmissionDecision], measured: Sequence[MeasuredUpdate]) -> Outcome:
    num_unreadable = sum(int((update.squares < 0.0).sum()) for update in measured)
    return Outcome(
        kind=_best_kind(verdicts),
        verdicts=verdicts,
        unreadable_fraction=num_unreadable / max(sum(update.squares.numel() for update in measured), 1),
    )
