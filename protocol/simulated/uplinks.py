"""Uplinks of the simulated network: all that a peer sends shares one bandwidth, as it does at home.

Writes that are in progress get equal parts of it. Messages and DHT calls are short, so they go first,
one after another, and the time that they take is lost to the other writes. Downlinks have no limit.
"""

import asyncio
import heapq
import itertools
from collections import Counter
from collections.abc import Callable

from protocol.identity import PeerId

_NEGLIGIBLE_S = 0.002
"""A message does not wait for less than this, which saves most timers."""
_ROUNDING_S = 1e-6


class Uplink:
    """The uplink of one peer."""

    def __init__(self, bytes_per_s: float) -> None:
        self.sent_bytes = Counter[str]()
        """The bytes sent, by the kind of traffic."""
        self._bytes_per_s = bytes_per_s
        self._loop = asyncio.get_running_loop()
        self._booked_until_s = 0.0
        """Up to this loop time, the bandwidth has been given to messages or writes."""
        self._share_s = 0.0
        """The time on the uplink that a write would have had, if it had been in progress from the start."""
        self._writes: list[tuple[float, int, asyncio.Future[None]]] = []
        """A heap. Each write ends when `_share_s` reaches its first number."""
        self._numbers = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    def book_message(self, num_bytes: int, *, kind: str) -> float:
        """Send a message; returns the seconds until it has left."""
        self.sent_bytes[kind] += num_bytes
        now_s = self._advance()
        self._booked_until_s += num_bytes / self._bytes_per_s
        return self._booked_until_s - now_s

    async def send_message(self, num_bytes: int, *, kind: str) -> None:
        """Send a message, and wait until it has left."""
        if (delay_s := self.book_message(num_bytes, kind=kind)) > _NEGLIGIBLE_S:
            await asyncio.sleep(delay_s)

    async def send_bulk(self, num_bytes: int, *, kind: str) -> None:
        """Send a chunk of bulk data, and wait until it has left. If this is cancelled, it is still sent."""
        self.sent_bytes[kind] += num_bytes
        self._advance()
        sent = self._loop.create_future()
        heapq.heappush(self._writes, (self._share_s + num_bytes / self._bytes_per_s, next(self._numbers), sent))
        self._end_writes()
        await sent

    def _advance(self) -> float:
        """Divide the unbooked time until now among the writes; returns the loop time."""
        now_s = self._loop.time()
        if now_s > self._booked_until_s:
            if self._writes:
                self._share_s += (now_s - self._booked_until_s) / len(self._writes)
            self._booked_until_s = now_s
        return now_s

    def _end_writes(self) -> None:
        """End those that are complete, and set the timer for the next one. Messages may delay it further."""
        self._advance()
        while self._writes and self._writes[0][0] <= self._share_s + _ROUNDING_S:
            if not (sent := heapq.heappop(self._writes)[2]).cancelled():
                sent.set_result(None)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._writes:
            left_s = (self._writes[0][0] - self._share_s) * len(self._writes)
            self._timer = self._loop.call_at(self._booked_until_s + left_s, self._end_writes)


class Uplinks(dict[PeerId, Uplink]):
    """The uplinks of all peers, with the speeds that `bytes_per_s` gives. They outlast a peer's restart."""

    def __init__(self, bytes_per_s: Callable[[PeerId], float]) -> None:
        super().__init__()
        self._bytes_per_s = bytes_per_s

    def __missing__(self, peer: PeerId) -> Uplink:
        self[peer] = Uplink(self._bytes_per_s(peer))
        return self[peer]

    async def send(self, peer: PeerId, protocol: str, data: bytes | memoryview) -> int:
        """Wait until a write of `peer` has left; returns the bytes that count in its `Traffic`.

        Bulk data is always written as a memoryview. A scale model overrides this.
        """
        send = self[peer].send_bulk if isinstance(data, memoryview) else self[peer].send_message
        await send(len(data), kind=protocol)
        return len(data)

    def dht_call_s(self, caller: PeerId, holder: PeerId, *, sent_bytes: int, received_bytes: int) -> float:
        """Send a request and its answer; returns the seconds that they take, without latency."""
        return self[caller].book_message(sent_bytes, kind="dht") + self[holder].book_message(received_bytes, kind="dht")
