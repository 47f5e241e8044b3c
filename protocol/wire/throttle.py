"""Limits the rate of all streams of a node in one direction.

A stream moves a small chunk, and then waits until that chunk would have passed a connection of the allowed rate. So streams
alternate, and a short message never waits behind a whole transfer.
"""

import asyncio
import math
from collections.abc import Iterator

CHUNK_S = 0.025
"""A chunk takes this long at the allowed rate."""
BURST_S = 0.1
"""Unused time is made up for only up to this length, such as after a late wake-up."""
MAX_BACKLOG_S = 2.0
_UNLIMITED_CHUNK_BYTES = 1 << 22
"""Without a limit, chunks are large, but a new limit still applies soon."""


class Throttle:
    """One direction of a node's connection. `bytes_per_s` may be changed at any time."""

    def __init__(self) -> None:
        self.bytes_per_s = math.inf
        self._free_at_s = -math.inf
        """The loop time at which all bytes so far have passed."""

    def chunks(self, data: memoryview) -> Iterator[memoryview]:
        """Cut bytes into the chunks between which `pace` should be called."""
        start = 0
        while start < len(data):
            end = start + int(min(max(1024.0, CHUNK_S * self.bytes_per_s), _UNLIMITED_CHUNK_BYTES))
            yield data[start:end]
            start = end

    async def pace(self, num_bytes: int) -> None:
        """Wait after moving `num_bytes`, if that is needed to keep the rate."""
        if self.bytes_per_s < math.inf and (wait_s := self._book(num_bytes)) > 0.0:
            await asyncio.sleep(wait_s)

    def charge(self, num_bytes: int) -> None:
        """Count bytes that cannot wait, so that streams leave room for them. They never stop the streams completely."""
        if self.bytes_per_s < math.inf and self._free_at_s < asyncio.get_running_loop().time() + MAX_BACKLOG_S:
            self._book(num_bytes)

    def _book(self, num_bytes: int) -> float:
        now_s = asyncio.get_running_loop().time()
        self._free_at_s = max(self._free_at_s, now_s - BURST_S) + num_bytes / self.bytes_per_s
        return self._free_at_s - now_s
