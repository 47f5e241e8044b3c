"""Sends a stage peer's payloads one after another, the most urgent first.

Payloads that share an uplink all arrive late, and the next peers wait meanwhile. So payloads wait in a queue.
A payload holds the uplink until it has arrived, or for the time that the uplink needs for it. A payload
for a slow or dead peer then continues beside the next one, and does not block the uplink.

The speed of the uplink is the highest that recent payloads have reached together. Until it is known,
no payload waits. node/learners/pipeline/planning/simulate.py has the same rule.
"""

import asyncio
import functools
from collections import deque
from collections.abc import Callable

HOLD_SHARE = 0.9
"""A payload holds the uplink for at most this share of its sending time. The overlap shows if the uplink has become faster."""
MIN_SPEEDS, MAX_SPEEDS = 4, 64
"""Measurements that are needed, and that are kept. A single one may come from a peer that was busy."""
NUM_ARRIVED = 16
"""Payloads over which one measurement may extend."""


class Uplink:
    """Gives this peer's uplink to one payload at a time."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        """For each waiting payload, in the order of arrival: its hop, and the future that wakes it."""
        self._current: asyncio.Future[None] | None = None
        self._arrived: deque[tuple[float, int]] = deque(maxlen=NUM_ARRIVED)
        """The loop time at which each of the latest payloads began, and its bytes."""
        self._speeds: deque[float] = deque(maxlen=MAX_SPEEDS)
        """Bytes per second."""

    async def acquire(self, num_bytes: int, *, hop: int) -> Callable[[], None]:
        """Wait until a payload may be sent. Returns a function that releases the uplink early; further calls do nothing.

        Args:
            hop: which transfer of its micro-batch this is. The lowest is the most urgent, because its micro-batch has
                the longest way left.
        """
        loop = asyncio.get_running_loop()
        granted: asyncio.Future[None] = loop.create_future()
        release = functools.partial(self._release, granted)
        self._waiting.append((hop, granted))
        self._admit()
        try:
            await granted
        except asyncio.CancelledError:
            release()  # the uplink may have been granted just before the cancellation
            raise
        is_known = len(self._speeds) >= MIN_SPEEDS
        loop.call_later(HOLD_SHARE * num_bytes / max(self._speeds) if is_known else 0.0, release)
        return release

    def note_arrival(self, num_bytes: int, *, began_s: float) -> None:
        """Measure the uplink: a peer has just confirmed a payload whose first byte was written at this loop time."""
        now_s = asyncio.get_running_loop().time()
        self._arrived.append((began_s, num_bytes))
        # Only payloads that began and arrived within a span count, so the result is never above the true speed.
        speeds = [
            sum(size for start_s, size in self._arrived if start_s >= since_s) / (now_s - since_s)
            for since_s, _ in self._arrived
            if since_s < now_s
        ]
        if speeds:
            self._speeds.append(max(speeds))

    def _release(self, granted: asyncio.Future[None]) -> None:
        if self._current is granted:
            self._current = None
            self._admit()

    def _admit(self) -> None:
        self._waiting = [each for each in self._waiting if not each[1].done()]
        if self._current is None and self._waiting:
            _, self._current = min(self._waiting, key=lambda each: each[0])
            self._current.set_result(None)
