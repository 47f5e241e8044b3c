"""How many partners fit into a round on this peer's uplink, and in which rounds a slow peer takes part.

A peer sends its slice to all partners of a round at the same time. If its uplink is slow, these exchanges end late or
time out, for the partners too. So the peer measures how quickly its exchanges finish, and takes fewer partners if
necessary. It uses the highest rate that it has seen during the round, so one slow partner does not reduce the number.

If not even one payload fits into a round, the peer takes part in every k-th round, and its transfer lasts several rounds.
k has no common divisor with the number of slices, so the peer still averages every slice.
"""

import itertools
import math
from collections import deque
from collections.abc import Sequence

from averaging.config import UplinkConfig
from protocol.run.sizes import MAX_EXCHANGE_ROUNDS, OPTIONAL_PARTNERS_FRACTION


class UplinkCapacity:
    """The number of payloads that this peer can exchange in a round. It is unlimited until it has been measured.

    Args:
        max_partners: the largest number of partners per round.
        num_optional: the number of those partners that are taken only if all transfers fit into
            OPTIONAL_PARTNERS_FRACTION of a round.
    """

    def __init__(self, *, max_partners: int, num_optional: int, num_slices: int, config: UplinkConfig) -> None:
        self._config = config
        self.max_partners = max_partners
        self._num_optional = num_optional
        self._num_slices = num_slices
        self._measured: deque[float] = deque(maxlen=self._config.num_measurements)
        """Payloads per second, newest last."""
        self._round_s = 1.0
        self._pace = 1.0

    def begin_round(self, *, round_s: float, pace: float) -> None:
        """Set the length of the round, and its `RoundTimes.pace`."""
        if round_s > self._round_s and self.is_too_slow:  # it may be fast enough now
            self._measured.popleft()
        self._round_s = round_s
        self._pace = pace

    @property
    def payload_s(self) -> float:
        """The time that the uplink needs per payload; 0 if it is unknown. If all have timed out, twice the time they had."""
        if best := max(self._measured, default=0.0):
            return 1.0 / best
        return 2.0 * min(self._num_slices, MAX_EXCHANGE_ROUNDS) * self._round_s if len(self._measured) > 1 else 0.0

    @property
    def is_too_slow(self) -> bool:
        """Whether all exchanges have timed out in many rounds in a row."""
        return len(self._measured) == self._config.num_measurements and not any(self._measured)

    @property
    def best(self) -> float:
        """The most payloads per round in the last measurements."""
        return self._round_s * max(self._measured, default=math.inf)

    def num_partners(self, round: int, *, allowed_payloads: float = math.inf, is_sending: bool = False) -> int:
        """The number of partners to look for in `round`; 0 if this peer sits it out.

        Args:
            allowed_payloads: the capacity under the owner's limits. It is known, so it is never probed.
            is_sending: whether a transfer of an earlier round is still in progress.
        """
        best = self._round_s * max(self._measured, default=0.0)
        if is_sending and min(best, allowed_payloads) < 1.0:  # a further transfer might make both time out
            return 0
        is_known = best > 0.0 or self.is_too_slow
        if round % self._interval(min(best if is_known else math.inf, allowed_payloads)):
            return 0
        possible = self._possible(self._round_s * self._measured[-1] if self._measured else math.inf)
        measured = math.ceil(possible) if round % self._config.probe_interval_rounds == 0 else math.floor(possible)
        return max(1, min(measured, math.floor(self._possible(allowed_payloads))))

    def _interval(self, num_payloads: float) -> int:
        """A peer with this capacity takes part once in this many rounds."""
        if num_payloads >= 1.0:
            return 1
        longest = self._config.max_interval_factor * max(self._pace, 1.0)
        min_interval = math.ceil(1.0 / max(self._config.max_busy_fraction * num_payloads, 1.0 / longest))
        return next(interval for interval in itertools.count(min_interval) if math.gcd(interval, self._num_slices) == 1)

    def _possible(self, num_payloads: float) -> float:
        useful = max(self.max_partners - self._num_optional, OPTIONAL_PARTNERS_FRACTION * num_payloads)
        # Shortened rounds nearly fill the uplink on purpose. With several slices, a late transfer ends in the next round.
        busy_fraction = 1.0 if self._pace > 1.0 and self._num_slices > 1 else self._config.max_busy_fraction
        return min(self.max_partners, useful, busy_fraction * num_payloads)

    def measure(self, finished_s: Sequence[float], *, has_timeouts: bool) -> None:
        """Update the capacity from the transfers of one round.

        Args:
            finished_s: for each successful transfer, the time from the start of the round's first transfer to its end.
            has_timeouts: whether the search or any transfer took too long.
        """
        rates = [count / max(seconds, 1e-9) for count, seconds in enumerate(sorted(finished_s), start=1)]
        if rates or has_timeouts:
            self._measured.append(max(rates, default=0.0))
