"""The counters and measurements of one node. Its record, its live view and its final summary are made from them."""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from node.swarm.partner_counts import PartnerCounts
from protocol.run.records import ExchangeNote, LinkNote
from protocol.wire.transport import Traffic

VAL_WINDOW = 64
"""Measurements of the held-out loss that are remembered."""
SPEED_WINDOW = 16
"""Steps over which the speed is averaged."""


@dataclass(kw_only=True)
class Progress:
    """Counters and latest measurements. They are changed only on the event loop. See `PeerRecord` for the units."""

    traffic: Traffic
    iteration: int = 0
    forward_s: float = 0.0
    backward_s: float = 0.0
    loss_s: float = 0.0
    links: Sequence[LinkNote] = ()
    payload_s: float = 0.0
    useful_round_s: float = 0.0
    round: int = 0
    step: int = 0
    tokens: int = 0
    """Tokens that this peer has trained on in this run, including earlier sessions."""
    session_tokens: int = 0
    rounds_done: int = 0
    train_loss: float | None = None
    val_loss: float | None = None
    val_round: int | None = None
    first_val_loss: float | None = None
    initial_loss: float | None = None
    """`first_val_loss`, if that was measured on the weights that the run began with."""
    has_diverged: bool = False
    partners: PartnerCounts = field(default_factory=PartnerCounts)
    exchanges_ok: int = 0
    exchanges_failed: int = 0
    began_s: float = 0.0
    """Event loop time at which the command started."""
    time_to_first_step_s: float | None = None
    recent: deque[ExchangeNote] = field(default_factory=lambda: deque(maxlen=4))
    _val_losses: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=VAL_WINDOW))
    _steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=SPEED_WINDOW))

    def count_step(self, *, loss: float, tokens: int, seconds: float, now_s: float) -> None:
        """Count one inner step. `now_s` is the event loop's time at the end of the step."""
        if self.time_to_first_step_s is None:
            self.time_to_first_step_s = now_s - self.began_s
        self.step += 1
        self.tokens += tokens
        self.session_tokens += tokens
        # An EMA over about ten steps, because the loss varies much from batch to batch.
        if not math.isfinite(loss):
            self.train_loss = None
        else:
            self.train_loss = loss if self.train_loss is None else 0.9 * self.train_loss + 0.1 * loss
        self._steps.append((seconds, tokens))

    def count_exchange(self, note: ExchangeNote) -> None:
        """Count one exchange. If no partner was free, that is not a failure."""
        self.recent.append(note)
        if note.outcome in ("averaged", "clipped"):
            self.exchanges_ok += 1
        elif note.outcome != "alone":
            self.exchanges_failed += 1

    def count_validation(self, loss: float, round: int) -> None:
        """Note the held-out loss that was measured after `round` rounds."""
        if not math.isfinite(loss):
            return
        self.val_loss, self.val_round = loss, round
        self._val_losses.append((round, loss))
        if self.first_val_loss is None:
            self.first_val_loss = loss

    def forget_losses(self) -> None:
        """Call this after a rollback, because the losses are those of discarded weights."""
        self.train_loss = self.val_loss = self.val_round = None
        self._val_losses.clear()

    def val_loss_after(self, round: int) -> float | None:
        """The last held-out loss that was measured after at most `round` rounds, or else the oldest remembered one;
        None before the first measurement."""
        earlier = [loss for at, loss in self._val_losses if at <= round]
        return earlier[-1] if earlier else next((loss for _, loss in self._val_losses), None)

    @property
    def step_s(self) -> float:
        """The mean duration of the last steps; 0 before the first."""
        return sum(seconds for seconds, _ in self._steps) / max(len(self._steps), 1)

    @property
    def tokens_per_s(self) -> float:
        """Training speed in the last steps, without the time between them."""
        seconds = sum(s for s, _ in self._steps)
        return sum(t for _, t in self._steps) / seconds if seconds else 0.0
