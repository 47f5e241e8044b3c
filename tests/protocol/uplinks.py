"""A simulated network in which all streams of a peer share its uplink, as they do at home."""

import asyncio
from collections import defaultdict
from collections.abc import Callable

from protocol.identity import PeerId
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.streams import MemoryStream


class SharedUplinks(MemoryNetwork):
    """Limits the upload speed of each peer.

    Args:
        bytes_per_s: returns the upload speed of a peer.
        burst_s: a stream sends for this long before the next stream of the same peer may send.
    """

    def __init__(self, bytes_per_s: Callable[[PeerId], float], *, latency_s: float, burst_s: float = 0.02) -> None:
        super().__init__(link=LinkSpec(latency_s=latency_s))
        self.bytes_per_s = bytes_per_s
        self._burst_s = burst_s
        self._uplinks: defaultdict[PeerId, asyncio.Lock] = defaultdict(asyncio.Lock)

    def new_stream(self, caller: MemoryTransport, callee: MemoryTransport) -> tuple[MemoryStream, MemoryStream]:
        near, far = super().new_stream(caller, callee)
        self._limit(near, caller.peer_id)
        self._limit(far, callee.peer_id)
        return near, far

    def _limit(self, stream: MemoryStream, writer: PeerId) -> None:
        write = stream.write

        async def write_slowly(data: bytes | memoryview) -> None:
            view, bytes_per_s = memoryview(data).cast("B"), self.bytes_per_s(writer)
            burst_bytes = max(1, int(self._burst_s * bytes_per_s))
            for start in range(0, len(view), burst_bytes):
                chunk = view[start : start + burst_bytes]
                async with self._uplinks[writer]:
                    await asyncio.sleep(len(chunk) / bytes_per_s)
                await write(chunk)

        stream.write = write_slowly  # type: ignore[method-assign]
