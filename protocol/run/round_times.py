"""Converts between rounds and seconds of training, in a run whose rounds change their length.

    seconds   0         60        120       180
    rounds    │ 0  │ 1  │ 2  │3│4│5│6│7│8│9│…        one exchange each

Only the exchanges follow the rounds. The run's length, snapshots, checkpoints, visits to the directory and tolerances are
given in seconds, so shorter rounds do not change them.
"""

import bisect
import itertools
import math
from collections.abc import Sequence
from typing import Annotated

from pydantic import Field

from protocol.run.manifest import MIN_ROUND_S, SyncSpec
from protocol.run.records import MAX_ROUND, Round
from protocol.wire.messages import Message

MAX_PACE_CHANGES = 32
_TOLERANCE = 1e-6
"""For rounding errors, in rounds."""


class PaceChange(Message):
    """Rounds have this length from `from_round` until the next change."""

    from_round: Round
    round_s: Annotated[float, Field(ge=MIN_ROUND_S, le=86_400.0)]


class RoundTimes:
    """The length of each round. A *position* is a time in rounds: 2.5 is the middle of round 2.

    Args:
        changes: from the control record. No change can make a round shorter than the manifest allows.
    """

    def __init__(self, sync: SyncSpec, changes: Sequence[PaceChange] = ()) -> None:
        self.planned_s = sync.planned_round_s
        lengths_s = {0: sync.starting_round_s} | {change.from_round: change.round_s for change in changes}
        self._first_rounds = sorted(lengths_s)
        self._lengths_s = [max(lengths_s[round], sync.shortest_round_s) for round in self._first_rounds]
        spans = zip(itertools.pairwise(self._first_rounds), self._lengths_s, strict=False)
        self._starts_s = [0.0, *itertools.accumulate((end - first) * length_s for (first, end), length_s in spans)]

    @property
    def newest_s(self) -> float:
        """The length of a round after the last change, which may still be a few rounds ahead."""
        return self._lengths_s[-1]

    def length_s(self, round: float) -> float:
        """The length of a round."""
        return self._lengths_s[_last_not_after(self._first_rounds, round)]

    def pace(self, round: int) -> float:
        """`sync.planned_round_s` divided by the length of this round: 2 if rounds pass twice as fast as planned."""
        return self.planned_s / self.length_s(round)

    def elapsed_s(self, position: float) -> float:
        """The time from the start of round 0 to a position."""
        index = _last_not_after(self._first_rounds, position)
        return self._starts_s[index] + (position - self._first_rounds[index]) * self._lengths_s[index]

    def position(self, elapsed_s: float) -> float:
        """The inverse of `elapsed_s`."""
        index = _last_not_after(self._starts_s, elapsed_s)
        return self._first_rounds[index] + (elapsed_s - self._starts_s[index]) / self._lengths_s[index]

    def between_s(self, begin: float, end: float) -> float:
        """The time between two positions."""
        return self.elapsed_s(end) - self.elapsed_s(begin)

    def after(self, position: float, seconds: float) -> float:
        """The position that is this much later."""
        return self.position(self.elapsed_s(position) + seconds)

    def num_intervals(self, round: int, *, every_s: float) -> int:
        """The number of whole intervals of `every_s` that have passed when a round begins."""
        return int((self.elapsed_s(round) + _TOLERANCE * self.planned_s) / every_s)

    def is_due(self, round: int, *, every_s: float) -> bool:
        """Whether something that happens at this interval is due after `round`."""
        return self.num_intervals(round + 1, every_s=every_s) > self.num_intervals(round, every_s=every_s)

    def num_rounds_until(self, elapsed_s: float) -> int:
        """The number of rounds after which this much time has passed since the start of round 0."""
        return min(math.ceil(self.position(elapsed_s) - _TOLERANCE), MAX_ROUND)

    def num_rounds_in(self, tolerance_s: float) -> int:
        """A tolerance in rounds of the newest length. Rounds that are longer than planned do not lower the number."""
        return math.ceil(tolerance_s / min(self.newest_s, self.planned_s) - _TOLERANCE)


def with_change(changes: Sequence[PaceChange], new: PaceChange) -> list[PaceChange]:
    """The changes before `new`, and `new`. If they are too many, the oldest two become one with their mean length, so that
    all later rounds keep their times."""
    kept = [*(change for change in changes if change.from_round < new.from_round), new]
    if len(kept) <= MAX_PACE_CHANGES:
        return kept
    first, second, third = kept[:3]
    second_fraction = (third.from_round - second.from_round) / (third.from_round - first.from_round)
    mean_s = first.round_s + second_fraction * (second.round_s - first.round_s)
    return [PaceChange(from_round=first.from_round, round_s=mean_s), *kept[2:]]


def _last_not_after(ascending: Sequence[float], value: float) -> int:
    return max(bisect.bisect_right(ascending, value) - 1, 0)
