"""The links of the simulated network: they determine when written data arrives."""

import hashlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from statistics import NormalDist

from protocol.identity import PeerId

_NORMAL = NormalDist()


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkSpec:
    """One direction of the path between two peers."""

    latency_s: float = 0.0
    """Mean time from writing to arrival."""
    latency_ratio: float = 0.0
    """Standard deviation of the latency divided by its mean. Each chunk has its own log-normal latency, but chunks of
    one stream stay in order, as over TCP: a chunk that would overtake another arrives together with it."""
    bytes_per_s: float = math.inf
    stream_loss: float = 0.0
    """Probability, per stream, that it is reset as soon as both ends have written more than `spared_writes` times."""
    spared_writes: int = 0
    """Number of writes per end before a stream can be reset by `stream_loss`."""


LinkTable = Callable[[PeerId, PeerId], LinkSpec]
"""(source, target) → the link in that direction. Equal arguments must give equal links."""


@dataclass(slots=True, kw_only=True)
class Counts:
    """How much one peer has used the network since it was started."""

    messages: int = 0
    """Chunks of at most 256 KiB written to this peer's streams."""
    streams: int = 0
    """Streams opened by this peer."""
    dht_calls: int = 0
    """Calls to other nodes of the DHT, including those of searches."""


class Chance:
    """Random numbers that are determined by the seed and a name, not by the order of the calls.

    So a run can be repeated even if simultaneous events happen in another order, and changing one link does not change
    the random numbers of the other links.

    Args:
        seed: instances with equal seeds give equal numbers for equal names.
    """

    def __init__(self, seed: int) -> None:
        self._key = hashlib.sha256(str(seed).encode()).digest()

    def uniform(self, *what: object) -> float:
        """A number in (0, 1) that is determined by the seed and the `repr` of `what`."""
        digest = hashlib.blake2b(repr(what).encode(), digest_size=8, key=self._key).digest()
        return ((int.from_bytes(digest) >> 12) + 0.5) / 2.0**52

    def log_normal(self, mean: float, ratio: float, *what: object) -> float:
        """A log-normal number with this mean and standard deviation `ratio`·mean.

        It is exp(μ + σz) with a standard normal z, σ² = ln(1 + ratio²) and μ = ln(mean) − σ²/2.
        """
        if ratio <= 0.0:
            return mean
        variance = math.log1p(ratio * ratio)
        return mean * math.exp(math.sqrt(variance) * _NORMAL.inv_cdf(self.uniform(*what)) - variance / 2.0)


class Wire:
    """One direction between two peers. It computes when written data arrives.

    Args:
        ends: (source, target).
        counts: the counters of the source.
    """

    def __init__(
        self, link: Callable[[], LinkSpec], *, ends: tuple[PeerId, PeerId], chance: Chance, counts: Counts
    ) -> None:
        self._link = link
        self._ends = ends
        self._chance = chance
        self._counts = counts
        self._num_sent = 0
        self._free_at_s = 0.0
        self._bytes_per_s = math.inf
        """The bandwidth from which `_free_at_s` was computed."""
        self.busy_until_s = -math.inf
        """Loop time at which all data written so far will have arrived."""

    def send(self, num_bytes: int, now_s: float) -> tuple[float, float]:
        """The loop time at which `num_bytes` written now will have been sent, and their latency after that.

        0 bytes mark the end of a stream.
        """
        spec = self._link()
        self._bytes_per_s = spec.bytes_per_s
        self._num_sent += 1
        self._counts.messages += num_bytes > 0
        self._free_at_s = max(now_s, self._free_at_s) + num_bytes / spec.bytes_per_s
        latency_s = self._chance.log_normal(spec.latency_s, spec.latency_ratio, self._ends, now_s, self._num_sent)
        self.busy_until_s = max(self.busy_until_s, self._free_at_s + latency_s)
        return self._free_at_s, latency_s

    def rescheduled_s(self, sent_s: float, now_s: float) -> float:
        """What becomes of a time from `send` if the link has changed just now. Call this before `reschedule`."""
        bytes_per_s = self._link().bytes_per_s
        if sent_s <= now_s or bytes_per_s == self._bytes_per_s:
            return sent_s
        return now_s + (sent_s - now_s) * self._bytes_per_s / bytes_per_s

    def reschedule(self, now_s: float) -> None:
        """Send the queued data with the link's new bandwidth."""
        free_at_s = self.rescheduled_s(self._free_at_s, now_s)
        self.busy_until_s += max(0.0, free_at_s - self._free_at_s)
        self._free_at_s = free_at_s
        self._bytes_per_s = self._link().bytes_per_s
