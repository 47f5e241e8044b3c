"""The clock that tells peers which round it is.

Every round lasts the same time. At its end all peers exchange their weights, no matter how much they have trained, so
no peer waits for a slower one.

The peers only need to agree on the moment at which round 0 began. Each peer publishes this moment in its record, in
Unix time, and uses the median of all published values, including its own. So at least half of the peers are needed to
shift the rounds by more than one round. A peer whose system clock is wrong notices this from the times at which the others
sent their records, and corrects it in the same way.

An even number of values has two medians. In a run without end, all peers use the earlier moment, so that two peers that
started apart from each other agree. In a run with an end, a false record could then end the run for a peer that trains with
only one other. So there a peer uses the earlier moment only if it is within a round of its own. But a peer that started
without a network takes over the time of the others as soon as it finds them.
"""

import math
import statistics
from collections.abc import Callable, Mapping

from protocol.identity import PeerId
from protocol.records import PeerRecord

USUAL_DELAY_S = 12.0
"""A record may be this old when it is read. A larger difference means that a clock is wrong."""
SUSPENDED_S = 600.0
"""If a round ends this late, the machine was probably suspended. If all peers were, the run continues where it stopped."""


class RoundClock:
    """One peer's clock of the rounds.

    Args:
        round_s: length of a round.
        has_end: whether the run ends after some round.
        unix_time: returns the time of the machine's clock.
    """

    def __init__(self, *, round_s: float, has_end: bool, unix_time: Callable[[], float]) -> None:
        self.started_at_s: float | None = None
        """When round 0 began, in Unix time as corrected from the other peers; None until it is known."""
        self._round_s = round_s
        self._unix_time = unix_time
        self._tolerance_s = round_s if has_end else math.inf
        self._is_certain = False
        self._correction_s = 0.0
        self._sequences: dict[PeerId, int] = {}
        self._differences_s: dict[PeerId, float] = {}
        """For each peer, its clock minus ours in seconds, measured when its record was new."""

    def start(self, round: int, trainers: Mapping[PeerId, PeerRecord], *, is_online: bool) -> None:
        """Take over the time of the other live trainers. If there are none, let `round` begin now.

        Args:
            is_online: whether any other node was found. Otherwise this time is uncertain until a trainer is found.
        """
        self.started_at_s = None
        self.follow(trainers)
        if self.started_at_s is None:
            self.started_at_s = max(0.0, self._now_s() - round * self._round_s)
            self._is_certain = is_online

    def follow(self, trainers: Mapping[PeerId, PeerRecord]) -> None:
        """Adjust the clock to the records of the other live trainers."""
        for peer, record in trainers.items():
            if record.sequence > self._sequences.get(peer, -1):
                self._differences_s[peer] = record.sent_at_s - self._unix_time()
        self._sequences = {peer: record.sequence for peer, record in trainers.items()}
        self._differences_s = {peer: difference for peer, difference in self._differences_s.items() if peer in trainers}
        difference_s = _median_with_own(0.0, list(self._differences_s.values()), tolerance=USUAL_DELAY_S)
        self._correction_s = difference_s if abs(difference_s) > USUAL_DELAY_S else 0.0
        starts_s = [start_s for record in trainers.values() if (start_s := self._start_in(record)) is not None]
        if self.started_at_s is not None and self._is_certain:
            self.started_at_s = _median_with_own(self.started_at_s, starts_s, tolerance=self._tolerance_s)
        elif starts_s:
            own_s = self.started_at_s
            self.started_at_s = statistics.median_low(starts_s)
            # If two peers have no confirmed start time, each copies the other's until both are equal.
            self._is_certain = own_s is None or abs(self.started_at_s - own_s) <= self._round_s

    def _start_in(self, record: PeerRecord) -> float | None:
        """When round 0 began according to a record; None if its sender was suspended and has not corrected the time yet."""
        latest_s = (record.round + 1) * self._round_s + SUSPENDED_S
        start_s = record.run_started_at_s
        return start_s if start_s is not None and record.sent_at_s - start_s <= latest_s else None

    @property
    def position(self) -> float:
        """Time since the beginning of round 0, in rounds; its whole part is the number of the current round."""
        assert self.started_at_s is not None, "start or follow first"
        return max(0.0, (self._now_s() - self.started_at_s) / self._round_s)

    def left_s(self, round: int) -> float:
        """Seconds until `round` ends; negative afterwards."""
        return (round + 1 - self.position) * self._round_s

    def _now_s(self) -> float:
        return self._unix_time() + self._correction_s


def _median_with_own(own: float, others: list[float], *, tolerance: float) -> float:
    """The median of all values. An even number of values has two medians. The lower one is returned if it is within
    `tolerance` of our own value, so that all peers agree; otherwise the one closer to our own, so that half of the
    peers cannot move us far."""
    values = [own, *others]
    low, high = statistics.median_low(values), statistics.median_high(values)
    return low if abs(low - own) <= tolerance else min((low, high), key=lambda value: abs(value - own))
