"""The streams of the simulated network. Their data travels over links (protocol/simulated/links.py)."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple, Protocol

from protocol.errors import StreamClosedError
from protocol.helpers.changes import Changes
from protocol.identity import PeerId
from protocol.simulated.links import Wire
from protocol.wire.transport import Stream, Traffic

WINDOW_BYTES = 4 << 20
_CHUNK_BYTES = 1 << 18


class _Chunk(NamedTuple):
    sent_s: float
    latency_s: float
    data: bytes | None
    """None marks the end of the stream."""

    @property
    def arrival_s(self) -> float:
        return self.sent_s + self.latency_s


class Pipe:
    """One direction of one stream.

    A stream is two pipes. A pipe is a queue of chunks with arrival times: a written chunk is in flight until it
    arrives, and then waits until it is read. A pipe holds at most WINDOW_BYTES, in flight and waiting; when it is full,
    the writer waits. All streams from one peer to another share one `Wire` and its bandwidth, in the order in which
    they write.

    Args:
        wire: the link that it shares with other streams.
        is_blocked: whether a partition separates the two peers now.
    """

    def __init__(self, wire: Wire, *, is_blocked: Callable[[], bool]) -> None:
        self._wire = wire
        self._is_blocked = is_blocked
        self._in_flight: deque[_Chunk] = deque()
        self._arrived: deque[memoryview] = deque()
        self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._changes = Changes()
        self._is_finished = False  # the writer has closed its side
        self.ended = False
        """Whether the end has arrived, the reader has closed its side, or the stream was reset."""

    async def put(self, data: memoryview) -> None:
        """Write `data`, waiting while the pipe is full."""
        for start in range(0, len(data), _CHUNK_BYTES):
            chunk = bytes(data[start : start + _CHUNK_BYTES])
            while self._held_bytes + len(chunk) > WINDOW_BYTES and not self.ended:
                await self._changes.wait()
            if self.ended or self._is_finished:
                raise StreamClosedError("the stream is closed")
            self._held_bytes += len(chunk)
            self._send(chunk)

    def finish(self) -> None:
        """Close the writing side. The reader still receives everything written before."""
        if not self._is_finished:
            self._is_finished = True
            if not self.ended:
                self._send(None)

    def abandon(self) -> None:
        """Reset the pipe: unread data is lost, and waiting readers and writers get an error."""
        self.ended = True
        self._in_flight.clear()
        self._arrived.clear()
        self._cancel_timer()
        self._changes.notify()

    def reschedule(self, now_s: float) -> None:
        """Give the chunks that are not sent yet the times of the wire's new bandwidth."""
        chunks = deque(each._replace(sent_s=self._wire.rescheduled_s(each.sent_s, now_s)) for each in self._in_flight)
        if chunks != self._in_flight:
            self._in_flight = chunks
            self._cancel_timer()
            self.pump()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _send(self, chunk: bytes | None) -> None:
        now_s = asyncio.get_running_loop().time()
        self._in_flight.append(_Chunk(*self._wire.send(len(chunk or b""), now_s), chunk))
        self.pump()

    def pump(self) -> None:
        """Deliver the chunks that are due and set a timer for the next one. Does nothing during a partition."""
        loop = asyncio.get_running_loop()
        if self._timer is not None or self._is_blocked():
            return
        while self._in_flight and self._in_flight[0].arrival_s <= loop.time():
            self._deliver()
        if self._in_flight:
            self._timer = loop.call_at(self._in_flight[0].arrival_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._is_blocked():
            self._deliver()  # does not check the time, because rounding can make a timer fire slightly early
            self.pump()

    def _deliver(self) -> None:
        chunk = self._in_flight.popleft().data
        if chunk is None:
            self.ended = True
        else:
            self._arrived.append(memoryview(chunk))
        self._changes.notify()

    async def chunks(self, num_bytes: int) -> AsyncIterator[memoryview]:
        """The next `num_bytes`, in chunks as they arrive."""
        missing = num_bytes
        while missing:
            while not self._arrived:
                if self.ended:
                    raise StreamClosedError(f"the stream ended {missing} of {num_bytes} bytes early")
                await self._changes.wait()
            head = self._arrived.popleft()
            if len(head) > missing:
                self._arrived.appendleft(head[missing:])
                head = head[:missing]
            missing -= len(head)
            self._held_bytes -= len(head)
            self._changes.notify()
            yield head


class StreamOwner(Protocol):
    """The transport that has one end of a stream."""

    traffic: Traffic
    streams: dict[MemoryStream, None]
    """The transport's open streams. A stream adds and removes itself."""


class MemoryStream(Stream):
    """One end of a simulated stream.

    Args:
        breaks: called at each write; returns whether the stream must be reset now.
    """

    def __init__(
        self, peer: PeerId, outgoing: Pipe, incoming: Pipe, *, owner: StreamOwner, breaks: Callable[[], bool]
    ) -> None:
        self.peer = peer
        self._outgoing, self._incoming = outgoing, incoming
        self._owner = owner
        self._traffic = owner.traffic
        self._breaks = breaks
        self._is_closed = False
        self.uplink: Callable[[bytes | memoryview], Awaitable[int]] | None = None
        """Each write first passes this; see `Uplinks.send`."""
        owner.streams[self] = None

    async def read_exactly(self, num_bytes: int) -> bytes:
        data = b"".join([chunk async for chunk in self._read(num_bytes)])
        self._traffic.received_bytes += num_bytes
        self.num_bytes += num_bytes
        return data

    async def read_into(self, out: memoryview) -> None:
        num_filled = 0
        async for chunk in self._read(out.nbytes):
            out[num_filled : num_filled + len(chunk)] = chunk
            num_filled += len(chunk)
        self._traffic.received_bytes += out.nbytes
        self.num_bytes += out.nbytes

    def _read(self, num_bytes: int) -> AsyncIterator[memoryview]:
        if self._is_closed:
            raise StreamClosedError("the stream is closed")
        return self._incoming.chunks(num_bytes)

    async def write(self, data: bytes | memoryview) -> None:
        if self._breaks():
            self.reset()
        if self._is_closed or self._incoming.ended:
            raise StreamClosedError("the stream is closed")
        view = memoryview(data).cast("B")
        sent_bytes = len(view) if self.uplink is None else await self.uplink(data)
        await self._outgoing.put(view)
        self._traffic.sent_bytes += sent_bytes
        self.num_bytes += len(view)

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            del self._owner.streams[self]
            self._outgoing.finish()
            self._incoming.abandon()

    def reset(self) -> None:
        """Break both directions at once, as when one of the peers crashes."""
        self._outgoing.abandon()
        self._incoming.abandon()

    def reschedule(self, now_s: float) -> None:
        """Apply a changed link to the data that is on its way to this end."""
        self._incoming.reschedule(now_s)

    def pump(self) -> None:
        """Deliver the data that a partition has held back, in both directions."""
        self._outgoing.pump()
        self._incoming.pump()
