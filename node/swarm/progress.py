"""The counters and measurements of one node. Its record, its live view and its final summary are made from them."""

import asyncio
import contextlib
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from protocol.identity import PeerId
from protocol.run.records import (
    MAX_GRADIENT_NORM,
    MAX_INVITATION_NOTES,
    ExchangeNote,
    InvitationNote,
    LinkNote,
    PeerRecord,
)
from protocol.wire.transport import Traffic

HELDOUT_WINDOW = 64
"""Measurements of the held-out loss that are remembered."""
SPEED_WINDOW = 16
"""Steps over which the speed is averaged."""
AVERAGE_WINDOW = 16
"""Rounds over which the success of the exchanges is averaged."""
TRAIN_LOSS_LAG = 1 / 16
MAX_TRAIN_LOSS_LAG_STEPS = 9
"""The training loss is an EMA, because it varies much from batch to batch. It lags by at most this fraction of the steps
so far, and by at most this many steps. So it is comparable with the held-out loss even while both fall quickly."""
RECENT_S = 120.0
NUM_ROUNDS = 64
"""Older exchanges are forgotten, so a long good history does not hide an attack."""

Result = Literal["used", "refused", "broken", "silent"]
"""The counts of an `InvitationNote`."""

DataShortage = Literal["repeating", "waiting"]
"""What a peer does while it has the data of no free work unit."""

_RESULTS: Mapping[str, Result] = {
    "averaged": "used",
    "clipped": "used",
    "refused": "refused",
    "timeout": "broken",
    "lost": "broken",
}


def _result(note: ExchangeNote) -> Result | None:
    """An outcome that is not in the table counts neither for nor against an invitation."""
    return "silent" if note.is_silent else _RESULTS.get(note.outcome)


class _CountedExchange(NamedTuple):
    invitation: str
    is_trusted: bool
    result: Result


class PartnerCounts:
    """Counts, for each invitation, what became of the partners' updates in the last NUM_ROUNDS rounds.

    A trusted peer publishes the counts in its record, and node/status/reports.py adds them up.

    An honest peer on a slow connection can miss every proposal for a long time, for example while it downloads a snapshot. So a
    missing answer counts as `silent` only if all our exchanges with that invitation have ended this way. Otherwise it is `broken`.
    """

    def __init__(self) -> None:
        self._rounds: deque[list[_CountedExchange]] = deque(maxlen=NUM_ROUNDS)
        self._responsive: set[str] = set()
        """The invitations that have had another result than `silent`. Only the organiser can make this set grow large."""
        self.notes: list[InvitationNote] = []
        """The notes on invitations for this peer's record. Public invitations come first, and then those with
        the most exchanges."""

    def count_round(self, notes: Iterable[ExchangeNote], partners: Mapping[PeerId, PeerRecord]) -> None:
        """Count the exchanges of one round. Those with a partner that has no record in `partners` are left out."""
        exchanges = []
        for note in notes:
            record = partners.get(PeerId(note.partner or ""))
            if record is not None and (result := _result(note)) is not None:
                exchanges.append(_CountedExchange(record.invitation, record.is_trusted, result))
        self._rounds.append(exchanges)
        self._responsive |= {exchange.invitation for exchange in exchanges if exchange.result != "silent"}
        groups: dict[str, list[_CountedExchange]] = {}
        for exchange in (exchange for round in self._rounds for exchange in round):
            groups.setdefault(exchange.invitation, []).append(exchange)
        ranked = sorted(groups.values(), key=lambda group: (group[0].is_trusted, -len(group)))
        self.notes = [self._note(group) for group in ranked[:MAX_INVITATION_NOTES]]

    def _note(self, exchanges: list[_CountedExchange]) -> InvitationNote:
        invitation = exchanges[0].invitation
        results = Counter(exchange.result for exchange in exchanges)
        if invitation in self._responsive:
            results["broken"] += results.pop("silent", 0)
        return InvitationNote(key=invitation[-8:], **{name: results[name] for name in get_args(Result)})


class RecentFraction:
    """The fraction of the last minutes in which a condition has held: an EMA over time."""

    def __init__(self) -> None:
        self._clock: Callable[[], float] = lambda: 0.0
        self._holds = False
        self._fraction = 0.0
        self._at_s = 0.0

    def note(self, *, holds: bool) -> None:
        """Say whether the condition holds from now on."""
        self._fraction = self.value
        self._clock = asyncio.get_running_loop().time
        self._at_s = self._clock()
        self._holds = holds

    @property
    def value(self) -> float:
        return self._holds + (self._fraction - self._holds) * math.exp((self._at_s - self._clock()) / RECENT_S)


@dataclass(kw_only=True)
class EvaluationBudget:
    """Limits the held-out measurements of a peer by the time that it has computed for its steps.

    Wall-clock time would be no limit for a peer that mostly rests or waits.
    """

    cost_s: float = 0.0
    """About how long a measurement takes."""
    computed_s: float = 0.0
    """In all steps of this session."""
    spent_s: float = 0.0
    """In all its held-out measurements and loss checks."""

    def allows(self, fraction: float, *, since_s: float) -> bool:
        """Whether a measurement would take at most this fraction of the computing since `computed_s` was `since_s`."""
        return self.cost_s <= fraction * (self.computed_s - since_s)

    def has_room(self, fraction: float, *, done_fraction: float) -> bool:
        """Whether all measurements of a run stay within this fraction of its computing, if one is made now.

        The first and the last measurement are always made. Their cost is spread over the run, and so are the others.
        """
        return self.spent_s + 2 * done_fraction * self.cost_s <= fraction * self.computed_s


@dataclass(kw_only=True)
class Progress:
    """Counters and latest measurements. They are changed only on the event loop. protocol/run/records.py has the units."""

    traffic: Traffic
    iteration: int = 0
    forward_s: float = 0.0
    backward_s: float = 0.0
    loss_s: float = 0.0
    links: Sequence[LinkNote] = ()
    paths: Sequence[Sequence[str]] = ()
    payload_s: float = 0.0
    round_trip_s: float = 0.0
    useful_round_s: float = 0.0
    average_fraction: float | None = None
    round: int = 0
    step: int = 0
    tokens: int = 0
    """Tokens that this peer has trained on in this run, including earlier sessions."""
    session_tokens: int = 0
    rounds_done: int = 0
    train_loss: float | None = None
    gradient_norm: float | None = None
    heldout_loss: float | None = None
    """The loss that the owner sees. It is that on `local_set`, if there is one."""
    local_set: str = ""
    """The name of this peer's `LocalHeldout`."""
    heldout_round: int | None = None
    heldout_accuracy: float | None = None
    """With DPO, the accuracy that belongs to `heldout_loss`."""
    first_heldout_loss: float | None = None
    initial_loss: float | None = None
    """The held-out loss of the weights that the run began with, if this peer has measured it."""
    is_catching_up: bool = False
    """Whether averaging still replaces this peer's old weights by the swarm's. Its losses are then not those of the
    run's model, so it measures no held-out loss and publishes no training loss."""
    has_diverged: bool = False
    data_shortage: DataShortage | None = None
    data_wait: RecentFraction = field(default_factory=RecentFraction)
    """Holds while the peer waits for a shard, or repeats others instead."""
    max_tokens_per_s: float = math.inf
    """The speed limit of a site with local data."""
    step_interval_s: float = 0.0
    """The time from step to step, if another site sets that limit. Shorter rounds would have nothing to average."""
    why_slowed: str = ""
    """A few words for the owner, if that limit matters."""
    evaluation_budget: EvaluationBudget = field(default_factory=EvaluationBudget)
    partners: PartnerCounts = field(default_factory=PartnerCounts)
    exchanges_ok: int = 0
    exchanges_failed: int = 0
    began_s: float = 0.0
    """Event loop time at which the command started."""
    time_to_first_step_s: float | None = None
    recent: deque[ExchangeNote] = field(default_factory=lambda: deque(maxlen=4))
    _heldout_losses: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=HELDOUT_WINDOW))
    _num_train_losses: int = 0
    _longest_evaluation_s: float = 0.0
    _evaluations_since_s: list[float] = field(default_factory=list)
    _steps: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=SPEED_WINDOW))

    def count_step(
        self, *, loss: float, tokens: int, seconds: float, now_s: float, gradient_norm: float = math.nan
    ) -> None:
        """Count one inner step. `now_s` is the event loop's time at the end of the step."""
        if tokens and self.time_to_first_step_s is None:
            self.time_to_first_step_s = now_s - self.began_s
        self.step += 1
        self.tokens += tokens
        self.session_tokens += tokens
        if not math.isfinite(loss):
            self.train_loss = None
        else:
            lag = min(TRAIN_LOSS_LAG * self._num_train_losses, MAX_TRAIN_LOSS_LAG_STEPS)
            self.train_loss = loss if self.train_loss is None else (lag * self.train_loss + loss) / (lag + 1)
            self._num_train_losses += 1
        self.gradient_norm = min(gradient_norm, MAX_GRADIENT_NORM) if gradient_norm >= 0.0 else None  # None for NaN
        self._steps.append((seconds, tokens))

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Count the duration of the block in `evaluation_s`."""
        self._evaluations_since_s.append(started_s := asyncio.get_running_loop().time())
        try:
            yield
        finally:
            self._longest_evaluation_s = self.evaluation_s
            self._evaluations_since_s.remove(started_s)

    @property
    def evaluation_s(self) -> float:
        """It grows during a long evaluation, so other nodes also wait for the first one."""
        running = (asyncio.get_running_loop().time() - since_s for since_s in self._evaluations_since_s)
        return max([self._longest_evaluation_s, *running])

    def count_exchange(self, note: ExchangeNote) -> None:
        """Count one exchange. If no partner was free, that is not a failure."""
        self.recent.append(note)
        if note.outcome in ("averaged", "clipped"):
            self.exchanges_ok += 1
        elif note.outcome != "alone":
            self.exchanges_failed += 1

    def count_average(self, fraction: float) -> None:
        """Count a round in the EMA `average_fraction`. It begins at 1, because a peer's first exchanges often fail."""
        before = 1.0 if self.average_fraction is None else self.average_fraction
        self.average_fraction = before + (fraction - before) / AVERAGE_WINDOW

    def count_heldout_loss(
        self, loss: float, round: int, *, local_loss: float | None = None, accuracy: float | None = None
    ) -> None:
        """Note the losses on the run's held-out set and on `local_set` that were measured after `round` rounds."""
        shown = loss if local_loss is None else local_loss
        if not (math.isfinite(loss) and math.isfinite(shown)):
            return
        self.heldout_loss, self.heldout_round = shown, round
        self.heldout_accuracy = accuracy
        self._heldout_losses.append((round, loss))
        if self.first_heldout_loss is None:
            self.first_heldout_loss = shown

    @property
    def reported_loss(self) -> float | None:
        """The last loss on the run's held-out set, which other peers can compare with theirs."""
        return self._heldout_losses[-1][1] if self.local_set and self._heldout_losses else self.heldout_loss

    def forget_losses(self) -> None:
        """Call this after a rollback, because the losses and exchanges are those of discarded weights."""
        self.train_loss = self.gradient_norm = self.heldout_loss = self.heldout_round = self.heldout_accuracy = None
        self._heldout_losses.clear()
        self.recent.clear()

    def heldout_loss_after(self, round: int) -> float | None:
        """The last held-out loss that was measured after at most `round` rounds, or else the oldest remembered one;
        None before the first measurement."""
        earlier = [loss for at, loss in self._heldout_losses if at <= round]
        return earlier[-1] if earlier else next((loss for _, loss in self._heldout_losses), None)

    @property
    def step_s(self) -> float:
        """The mean duration of the last steps; 0 before the first."""
        return sum(seconds for seconds, _ in self._steps) / max(len(self._steps), 1)

    @property
    def current_tokens_per_s(self) -> float:
        """Like `tokens_per_s`, but 0 while the peer waits for data."""
        return 0.0 if self.data_shortage == "waiting" else self.tokens_per_s

    @property
    def tokens_per_s(self) -> float:
        """Training speed in the last steps, without the time between them, but at most `max_tokens_per_s`."""
        seconds = sum(s for s, _ in self._steps)
        return min(sum(t for _, t in self._steps) / seconds, self.max_tokens_per_s) if seconds else 0.0
