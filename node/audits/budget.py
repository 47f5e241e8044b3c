"""How much of its time and traffic a node gives to audits.

Audits may cost a fixed fraction of the training that counts. So each peer that passes raises the
budget of the trusted auditors, and an honest crowd is verified faster and faster. The length of the
queue raises nothing, because idle keys can make it as long as they like. Both budgets are token
buckets, so the first few audits are quick too.
"""

import asyncio
from collections.abc import Callable

from averaging.config import AuditConfig
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

BURST_AUDITS = 4
"""The time of this many audits may be used at once."""
BURST_FACTOR = 8
"""The basic traffic of this many periods (`ExchangePlan.planned_period_s`) may be used at once."""
CHUNK_S = 0.5
"""A rest follows after this much computing. After each rest, the audit must wait for the end of a micro-batch."""
_EMA_WEIGHT = 0.125


class _Debt:
    """What has been spent beyond a steady income."""

    def __init__(self) -> None:
        self._amount = 0.0
        self._at_s = 0.0

    def add(self, amount: float, *, income_per_s: float) -> float:
        """Returns the present debt."""
        now_s = asyncio.get_running_loop().time()
        self._amount = max(self._amount - income_per_s * (now_s - self._at_s), 0.0) + amount
        self._at_s = now_s
        return self._amount


class AuditBudget:
    """The budgets of one node, and the measured cost of its audits.

    Args:
        time_fraction: returns the basic fraction of the compute thread's time.
        tokens_per_s: returns this node's training speed. With 0, the fraction is fixed.
    """

    def __init__(
        self,
        manifest: Manifest,
        *,
        time_fraction: Callable[[], float],
        tokens_per_s: Callable[[], float],
        config: AuditConfig,
    ) -> None:
        self.num_verified = 0.0
        self.verified_tokens_per_s = 0.0
        """This auditor's share of the verified peers that train now, and of their audited speed."""
        self.owner_bytes_per_s = float("inf")
        """The owner's limit on downloads. Audits leave half of it for the exchanges."""
        self._manifest = manifest
        self._basic_fraction = time_fraction
        self._tokens_per_s = tokens_per_s
        self._config = config
        self._basic_bytes_per_s = config.traffic_fraction * manifest.sync.uplink_bytes_per_s
        self._burst_bytes = BURST_FACTOR * exchange_plan(manifest).planned_period_s * self._basic_bytes_per_s
        self._time = _Debt()
        self._traffic = _Debt()
        self._unrested_s = 0.0
        self._pair_s: float | None = None
        self._audit_bytes: float | None = None

    @property
    def compute_s(self) -> float | None:
        """The computing time of an audit. Before the first one, only a trainer can estimate it."""
        if self._pair_s is not None:
            return self._config.num_sequences * self._pair_s
        speed = self._tokens_per_s()
        return self._config.training_sequences * self._manifest.sequence_tokens / speed if speed else None

    @property
    def min_audit_s(self) -> float:
        """The time from one audit to the next with the largest budgets."""
        return self._interval_s(self._max_fraction, self._max_bytes_per_s)

    @property
    def steady_audit_s(self) -> float:
        """The time from one audit to the next with the present budgets, after the bursts."""
        return self._interval_s(self._fraction, self._bytes_per_s)

    @property
    def audit_s(self) -> float:
        """The time from one audit to the next right now, when a burst may be left."""
        has_time = self._time.add(0.0, income_per_s=self._fraction) <= self._burst_s / 2
        has_traffic = self._traffic.add(0.0, income_per_s=self._bytes_per_s) <= self._burst_bytes / 2
        return self._interval_s(
            self._max_fraction if has_time else self._fraction,
            self._max_bytes_per_s if has_traffic else self._bytes_per_s,
        )

    def measure_pair(self, seconds: float) -> None:
        """Note the computing time of one pair of sequences."""
        self._pair_s = _ema(self._pair_s, seconds)

    async def spend_time(self, seconds: float, *, waited_s: float) -> None:
        """Count this computing time, and rest if that is due.

        Args:
            waited_s: the time until the compute thread was free. It counts as a rest, because a micro-batch can be long.
        """
        earned_s = waited_s * self._max_fraction / (1.0 - self._max_fraction)
        self._unrested_s = min(self._unrested_s, max(self._unrested_s, 0.0) - earned_s) + seconds
        excess_s = self._time.add(seconds, income_per_s=self._fraction) - self._burst_s
        if max(self._unrested_s, excess_s) >= CHUNK_S:
            min_rest_s = self._unrested_s * (1.0 / self._max_fraction - 1.0)
            self._unrested_s = 0.0
            await asyncio.sleep(max(min_rest_s, excess_s / self._fraction))

    def measure_traffic(self, num_bytes: int) -> None:
        """Note the size of the files of one complete audit."""
        self._audit_bytes = _ema(self._audit_bytes, num_bytes)

    def spend_traffic(self, num_bytes: int) -> None:
        """Count a download."""
        self._traffic.add(num_bytes, income_per_s=self._bytes_per_s)

    def traffic_wait_s(self) -> float:
        """The time until another audit may begin its downloads."""
        return max(self._traffic.add(0.0, income_per_s=self._bytes_per_s) - self._burst_bytes, 0.0) / self._bytes_per_s

    def _interval_s(self, fraction: float, bytes_per_s: float) -> float:
        return max((self.compute_s or 0.0) / fraction, (self._audit_bytes or 0.0) / bytes_per_s)

    @property
    def _burst_s(self) -> float:
        return BURST_AUDITS * (self.compute_s or 0.0)

    @property
    def _max_fraction(self) -> float:
        return self._config.max_time_fraction if self._tokens_per_s() else self._basic_fraction()

    @property
    def _fraction(self) -> float:
        gain = self.verified_tokens_per_s / speed if (speed := self._tokens_per_s()) else 0.0
        return min((1.0 + gain) * self._basic_fraction(), self._max_fraction)

    @property
    def _max_bytes_per_s(self) -> float:
        usual = self._config.max_traffic_fraction * self._manifest.sync.uplink_bytes_per_s
        return min(usual, max(self.owner_bytes_per_s / 2, self._basic_bytes_per_s))

    @property
    def _bytes_per_s(self) -> float:
        return min((1.0 + self.num_verified) * self._basic_bytes_per_s, self._max_bytes_per_s)


def _ema(mean: float | None, value: float) -> float:
    return value if mean is None else mean + _EMA_WEIGHT * (value - mean)
