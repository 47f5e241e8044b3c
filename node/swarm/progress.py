"""The counters of one node. Its signed record, its live view and its final summary are made from them."""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.metadata import PackageNotFoundError, version
from typing import Literal

from bootstrap.document import printable
from protocol.directory import MAX_LINKS, ExchangeNote, LinkNote, PeerRecord, SnapshotRef
from protocol.identity import PeerId, RunId
from protocol.transport import Traffic

MAX_LOSS = 1e6
"""Largest loss that a record may contain."""
VAL_WINDOW = 64
"""Measurements of the held-out loss that are remembered."""
SPEED_WINDOW = 16
"""Steps over which the speed is averaged."""
LINK_BYTES = 56
"""Size of a link in a record."""
LINKS_AND_ADDRESSES_BYTES = 2400
"""Size limit of the links and addresses in a record. The rest of a record takes at most 1.6 KiB."""


@lru_cache(maxsize=1)
def software_version() -> str:
    """Version of the installed llm-node. It is cached, because every record contains it and finding it reads a file."""
    try:
        return version("llm-node")
    except PackageNotFoundError:  # run from a source tree without being installed
        return "source"


@dataclass(kw_only=True)
class Progress:
    """Counters and latest values of one node. They are changed only on the event loop."""

    run: RunId
    peer: PeerId
    name: str
    traffic: Traffic
    unix_time: Callable[[], float] = time.time
    role: Literal["trainer", "bootstrap"] = "trainer"
    state: Literal["joining", "training", "serving", "leaving"] = "joining"
    stage: int | None = None
    next_stage: int | None = None
    iteration: int = 0
    forward_s: float = 0.0
    backward_s: float = 0.0
    loss_s: float = 0.0
    links: Sequence[LinkNote] = ()
    plan: int = 0
    round: int = 0
    step: int = 0
    run_started_at_s: float | None = None
    tokens: int = 0
    """Tokens that this peer has trained on in this run, including earlier sessions."""
    session_tokens: int = 0
    rounds_done: int = 0
    train_loss: float | None = None
    val_loss: float | None = None
    val_round: int | None = None
    first_val_loss: float | None = None
    exchanges_ok: int = 0
    exchanges_failed: int = 0
    began_s: float = 0.0
    """Event loop time at which the command started."""
    time_to_first_step_s: float | None = None
    recent: deque[ExchangeNote] = field(default_factory=lambda: deque(maxlen=4))
    snapshots: list[SnapshotRef] = field(default_factory=list)
    wants_state: bool = False
    _val_losses: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=VAL_WINDOW))
    _sequence: int = 0
    _steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=SPEED_WINDOW))

    def count_step(self, *, loss: float, tokens: int, seconds: float, now_s: float) -> None:
        """Count one inner step. `now_s` is the event loop's time at the end of the step."""
        if self.time_to_first_step_s is None:
            self.time_to_first_step_s = now_s - self.began_s
        self.step += 1
        self.tokens += tokens
        self.session_tokens += tokens
        # An exponential mean over about ten steps, because the loss varies much from batch to batch.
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

    def val_loss_after(self, round: int) -> float | None:
        """The last held-out loss that was measured after at most `round` rounds, or else the oldest remembered one;
        None before the first measurement."""
        earlier = [loss for at, loss in self._val_losses if at <= round]
        return earlier[-1] if earlier else next((loss for _, loss in self._val_losses), None)

    @property
    def tokens_per_s(self) -> float:
        """Training speed in the last steps, without the time between them."""
        seconds = sum(s for s, _ in self._steps)
        return sum(t for _, t in self._steps) / seconds if seconds else 0.0

    def record(self, addresses: Sequence[str]) -> PeerRecord:
        """Create this peer's current record, with all attributes that have the same name there.

        The sequence number always increases: it follows the clock, so that it increases over restarts, and grows by one
        if the clock has been set back.
        """
        self._sequence = max(self._sequence + 1, int(1000 * self.unix_time()))
        fields = {name: getattr(self, name) for name in PeerRecord.model_fields if hasattr(self, name)}
        room = LINKS_AND_ADDRESSES_BYTES - sum(map(len, addresses[:8]))
        fields |= {
            "sequence": self._sequence,
            "name": printable(self.name)[:32],
            "version": software_version(),
            "addresses": list(addresses)[:8],
            "sent_at_s": self.unix_time(),
            "links": list(self.links)[: max(0, min(MAX_LINKS, room // LINK_BYTES))],
            "tokens_per_s": round(self.tokens_per_s, 1),
            "train_loss": _reportable(self.train_loss),
            "val_loss": _reportable(self.val_loss),
            "sent_bytes": self.traffic.sent_bytes,
            "received_bytes": self.traffic.received_bytes,
            "recent": list(self.recent),
            "snapshots": self.snapshots[-2:],
        }
        return PeerRecord(**fields)


def _reportable(loss: float | None) -> float | None:
    """The loss if a record may contain it, else None, as when training has diverged."""
    return loss if loss is not None and 0.0 <= loss <= MAX_LOSS else None
