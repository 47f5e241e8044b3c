"""The clock by which a trainer ends its rounds. It follows the rules in protocol/run/run_time.py, and adds a vote of its own.

A round lasts a fixed time (protocol/run/round_times.py). At its end all peers exchange their weights, so no peer waits for
a slower one. The peers only need to agree on the start time. The organiser cannot simply fix it, because it moves later
whenever the run pauses, and the organiser may be offline.

- The clock stops while this peer sleeps. Afterwards it skips as much of that time as other peers have trained in.
- Trusted peers use the median of their start times, counted per invitation. Public peers follow them, or the control record.
- No peer counts from an earlier time than the one in the control record.

An even number of values has two medians. In a run without end, all peers use the earlier time, so that two peers that
started apart from each other agree. In a run with an end, a peer uses the earlier time only if it is within a round of its
own. But a peer that started without a network takes over the time of the others as soon as it finds them.
"""

import math
import statistics
from collections.abc import Mapping

from protocol.helpers.steady_clock import SteadyClock
from protocol.identity import PeerId
from protocol.run.records import TrainerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.run_time import PublishedValues, by_invitation, confirms, median_per_invitation, recent_starts
from protocol.wire.slots import Member

MAX_CORRECTION_FACTOR = 8
"""A time that neither a trusted peer nor the control record vouches for is used only if it is this close to our own.
In multiples of `sync.planned_round_s`."""

Records = Mapping[PeerId, TrainerRecord]


class RoundClock:
    """One peer's clock of the rounds.

    Args:
        facts: has the lengths of the rounds and the newest control record.
        clock: the node's time.
        own: this peer's membership.
    """

    def __init__(self, facts: RunFacts, *, clock: SteadyClock, own: Member) -> None:
        self._facts = facts
        self._has_end = facts.manifest.sync.has_end
        self._clock = clock
        self._own = own
        self._is_certain = False
        self._origin_s: float | None = None
        """`started_at_s` minus `slept_s`. So the start time has moved before anything can read it after sleep."""
        self._settled_s = 0.0
        """The part of `slept_s` that is from before `start`, or that has been skipped."""
        self._max_elapsed_s = math.inf

    @property
    def started_at_s(self) -> float | None:
        """The start time; None while the clock is stopped."""
        if self._origin_s is None:
            return None
        return max(self._origin_s + self._clock.slept_s, self._clock.now_s() - self._max_elapsed_s)

    @property
    def position(self) -> float:
        """The time of the run in rounds; its whole part is the number of the current round."""
        start_s = self.started_at_s
        assert start_s is not None, "start first"
        return self._facts.times.position(max(0.0, self._clock.now_s() - start_s))

    def left_s(self, round: int) -> float:
        """Seconds until `round` ends; negative afterwards."""
        left_s = self._facts.times.between_s(self.position, round + 1)
        return left_s if abs(left_s) > 1e-6 else 0.0  # Unix times are not finer, so a shorter wait would never end

    def start(self, round: int, trainers: Records, *, is_online: bool) -> None:
        """Take over the time of the other trainers. If there are none, let `round` begin now.

        Args:
            is_online: whether any other node was found. Otherwise this time is uncertain until a trainer is found.
        """
        trusted, public_s = self._recent_starts(trainers)
        self._settled_s = self._clock.slept_s
        self._is_certain = True
        if trusted:
            self._set(median_per_invitation(trusted))
        elif self._is_confirmed(public_s):
            self._set(self._signed_s)
        else:
            own_s = max(0.0, self._clock.now_s() - self._facts.times.elapsed_s(round))
            self._set(statistics.median_low(self._near(public_s, own_s) or [own_s]))
            has_old_records = any(r.is_trusted and r.run_started_at_s is not None for r in trainers.values())
            self._is_certain = is_online and not has_old_records

    def stop(self) -> None:
        """Call this when the peer no longer trains."""
        self._origin_s = None
        self._max_elapsed_s = math.inf

    def run_until(self, position: float | None) -> None:
        """Let the running clock stand still at this position, until the next call. None sets no limit."""
        if (start_s := self.started_at_s) is not None:
            self._origin_s = start_s - self._clock.slept_s
            self._max_elapsed_s = math.inf if position is None else self._facts.times.elapsed_s(position)

    def follow(self, trainers: Records) -> None:
        """Adjust the clock to the records of the other trainers."""
        own_s = self.started_at_s
        assert own_s is not None, "start first"
        trusted, public_s = self._recent_starts(trainers)
        is_confirmed = self._is_confirmed(public_s)
        if trusted:
            own_s = self._skip_sleep(own_s, [start_s for _, start_s in trusted])
            self._set(self._agreed_s(own_s, trusted))
        elif is_confirmed and not self._own.is_trusted:
            self._set(self._signed_s)
        else:
            self._set(self._skip_sleep(own_s, [self._signed_s] if is_confirmed else self._near(public_s, own_s)))

    def _set(self, start_s: float) -> None:
        self._origin_s = max(start_s, self._signed_s) - self._clock.slept_s

    def _skip_sleep(self, own_s: float, starts_s: list[float]) -> float:
        """Our start time without that part of our sleep in which the peers with these start times have trained."""
        earliest_s = max(min(starts_s, default=own_s), self._signed_s)
        skipped_s = max(0.0, min(own_s - earliest_s, self._clock.slept_s - self._settled_s))
        self._settled_s = min(self._settled_s + skipped_s, self._clock.slept_s)  # the time may have moved back
        return own_s - skipped_s

    def _agreed_s(self, own_s: float, trusted: PublishedValues) -> float:
        planned_s = self._facts.times.planned_s
        if not self._is_certain or not self._own.is_trusted:
            start_s = median_per_invitation(trusted)
            # If two peers have no confirmed start time, each copies the other's until both are equal.
            self._is_certain = abs(start_s - own_s) <= planned_s
            return start_s
        control = self._facts.control
        tolerance_s = planned_s if self._has_end or control.last_round or control.length_changes else math.inf
        groups = by_invitation(trusted)
        alike_s = _nearer_median(own_s, groups.pop(self._own.invitation, []), tolerance=tolerance_s)
        return _nearer_median(alike_s, [*map(statistics.median_low, groups.values())], tolerance=tolerance_s)

    @property
    def _signed_s(self) -> float:
        return self._facts.control.started_at_s or 0.0

    def _is_confirmed(self, starts_s: list[float]) -> bool:
        return any(confirms(start_s, self._facts.control, self._facts.times) for start_s in starts_s)

    def _near(self, starts_s: list[float], own_s: float) -> list[float]:
        return [
            start_s
            for start_s in starts_s
            if abs(start_s - own_s) <= MAX_CORRECTION_FACTOR * self._facts.times.planned_s
        ]

    def _recent_starts(self, trainers: Records) -> tuple[PublishedValues, list[float]]:
        """When the run began according to the trusted trainers, and according to the public ones."""
        found = recent_starts(trainers.values(), now_s=self._clock.now_s())
        trusted = [(record.invitation, start_s) for record, start_s in found if record.is_trusted]
        return trusted, [start_s for record, start_s in found if not record.is_trusted]


def _nearer_median(own: float, others: list[float], *, tolerance: float) -> float:
    """The median of all values. An even number of values has two medians. The lower one is returned if it is within
    `tolerance` of our own value, so that all peers agree; otherwise the one closer to our own, so that half of the
    peers cannot move us far."""
    values = [own, *others]
    low, high = statistics.median_low(values), statistics.median_high(values)
    return low if abs(low - own) <= tolerance else min((low, high), key=lambda value: abs(value - own))
