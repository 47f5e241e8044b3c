"""Streams of the real network. p2pd passes the bytes of each libp2p stream through a Unix socket of its own.

p2pd resets a stream whose socket is closed with unread input, and sometimes any other one that is closed. The receiver's
p2pd then drops the bytes that it has not passed on yet. So the side that has written last closes last: its socket stays
open in the background until the other side has closed, as in a web server's lingering close.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Coroutine, Iterable
from typing import Any, SupportsIndex, cast

from protocol.deadlines import CLOSE_S
from protocol.errors import StreamClosedError
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.identity import PeerId
from protocol.wire.transport import Stream, Traffic

READ_BUFFER_BYTES = 1 << 18
MAX_LINGERING = 256
MAX_DISCARDED_BYTES = 16 << 20
"""yamux's largest window. A sender may have this much in flight when it reads a refusal."""


def abort(writer: asyncio.StreamWriter) -> None:
    """Close a socket at once, and drop its unsent bytes. It may be closed already."""
    # asyncio raises an AttributeError for a socket that was closed with unsent bytes and has sent them since.
    if not writer.is_closing() or writer.transport.get_write_buffer_size():
        writer.transport.abort()


class DirectReader(asyncio.StreamReader):
    """An asyncio stream reader that can also read directly into the caller's buffer.

    asyncio alone copies each byte three times. Reading directly takes 0.7 s of CPU time per GiB instead of 3 s.
    """

    def __init__(self) -> None:
        super().__init__(limit=READ_BUFFER_BYTES)
        self._num_held = 0
        """Number of bytes in asyncio's own buffer. They arrived while no `read_into` was waiting."""
        self._target = memoryview(b"")
        """The part of the caller's buffer that is still to be filled."""
        self._filled: asyncio.Future[None] | None = None

    async def readexactly(self, n: int) -> bytes:
        data = await super().readexactly(n)
        self._num_held -= n
        return data

    async def read_into(self, out: memoryview) -> None:
        """Fill `out`. After a cancelled call the stream is unusable.

        Raises:
            IncompleteReadError: the stream ended before `out` was full. Its `partial` is empty.
            OSError: the stream broke.
        """
        num_held = min(self._num_held, out.nbytes)
        out[:num_held] = await self.readexactly(num_held)
        self._target = out[num_held:]
        if not self._target:
            return
        self._raise_if_over()
        self._filled = asyncio.get_running_loop().create_future()
        try:
            await self._filled
            if self._target:
                self._raise_if_over()
        finally:
            self._target = memoryview(b"")
            self._filled = None

    def feed_data(self, data: Iterable[SupportsIndex]) -> None:
        """Called by asyncio when data arrives."""
        assert isinstance(data, bytes)
        target = self._target
        num_direct = min(len(data), len(target))
        if num_direct:
            target[:num_direct] = memoryview(data)[:num_direct]
            self._target = target[num_direct:]
            if not self._target:
                self._wake()
            if num_direct == len(data):
                return
            data = data[num_direct:]
        self._num_held += len(data)
        super().feed_data(data)

    def feed_eof(self) -> None:
        """Called by asyncio when the other side has closed its direction."""
        super().feed_eof()
        self._wake()

    def set_exception(self, exc: Exception) -> None:
        """Called by asyncio when the connection breaks."""
        super().set_exception(exc)
        self._wake()

    def _wake(self) -> None:
        if self._filled is not None and not self._filled.done():
            self._filled.set_result(None)

    def _raise_if_over(self) -> None:
        if (error := self.exception()) is not None:
            raise error
        if self.at_eof():
            raise asyncio.IncompleteReadError(b"", len(self._target))


class LingeringSockets:
    """The sockets of closed streams whose last message may not have arrived yet. Their input is discarded.

    If there are too many, the peer with the most sockets loses its oldest. So one peer's flood cannot cut off replies to others.
    """

    def __init__(self) -> None:
        self._writers: dict[asyncio.StreamWriter, PeerId] = {}
        self._tasks = BackgroundTasks()

    def add(self, reader: DirectReader, writer: asyncio.StreamWriter, *, peer: PeerId, deadline_s: float) -> None:
        """Close a socket when the other side has closed, or at this loop time."""
        if len(self._writers) >= MAX_LINGERING:
            counts = Counter(self._writers.values())
            self._abort(max(self._writers, key=lambda held: counts[self._writers[held]]))
        self._writers[writer] = peer
        self._tasks.spawn(self._linger(reader, writer, deadline_s))

    async def _linger(self, reader: DirectReader, writer: asyncio.StreamWriter, deadline_s: float) -> None:
        left_bytes = MAX_DISCARDED_BYTES
        try:
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    while left_bytes > 0 and not reader.at_eof():
                        left_bytes -= len(await reader.read(READ_BUFFER_BYTES))
        finally:
            self._abort(writer)

    def _abort(self, writer: asyncio.StreamWriter) -> None:
        abort(writer)
        self._writers.pop(writer, None)

    async def wait(self) -> None:
        """Wait until the present sockets are closed, which takes at most CLOSE_S."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Close all sockets now."""
        for writer in list(self._writers):
            self._abort(writer)
        await self._tasks.end()


class Libp2pStream(Stream):
    """A `Stream` over a socket of p2pd."""

    origin = ""
    """For an incoming stream, the multiaddress that its connection came from."""

    def __init__(
        self,
        peer: PeerId,
        reader: DirectReader,
        writer: asyncio.StreamWriter,
        traffic: Traffic,
        *,
        lingering: LingeringSockets,
    ) -> None:
        self.peer = peer
        self._reader, self._writer = reader, writer
        self._traffic = traffic
        self._lingering = lingering
        self._linger_until_s = -math.inf
        """`close` keeps the socket open until this loop time. A complete write sets it. A read resets it, because a caller
        that closes after a read either has its reply or has given up."""
        self._is_reading = False
        self.is_closed = False

    async def read_exactly(self, num_bytes: int) -> bytes:
        return await self._read(self._reader.readexactly(num_bytes), num_bytes)

    async def read_into(self, out: memoryview) -> None:
        for chunk in self._traffic.download.chunks(out):
            await self._read(self._reader.read_into(chunk), len(chunk))

    async def _read[T](self, reading: Coroutine[Any, Any, T], num_bytes: int) -> T:
        if self.is_closed:
            reading.close()
            raise StreamClosedError("the stream is closed")
        self._is_reading = True
        self._linger_until_s = -math.inf
        try:
            data = await reading
        except asyncio.IncompleteReadError as error:
            missing = (error.expected or num_bytes) - len(error.partial)
            raise StreamClosedError(f"the stream ended {missing} of {num_bytes} bytes early") from None
        except OSError as error:
            raise StreamClosedError(f"the stream broke: {error}") from None
        finally:
            self._is_reading = False
        self._linger_until_s = -math.inf
        self._traffic.received_bytes += num_bytes
        self.num_bytes += num_bytes
        await self._traffic.download.pace(num_bytes)
        return data

    async def write(self, data: bytes | memoryview) -> None:
        self._linger_until_s = -math.inf
        for chunk in self._traffic.upload.chunks(memoryview(data).cast("B")):
            await self._write(chunk)
            self._traffic.sent_bytes += len(chunk)
            self.num_bytes += len(chunk)
            await self._traffic.upload.pace(len(chunk))
        self.mark_unanswered()

    def mark_unanswered(self) -> None:
        self._linger_until_s = asyncio.get_running_loop().time() + CLOSE_S

    async def _write(self, data: memoryview) -> None:
        if self.is_closed or self._reader.at_eof() or self._writer.is_closing():
            raise StreamClosedError("the stream is closed")
        try:
            self._writer.write(data)
            await self._writer.drain()
        except (OSError, RuntimeError) as error:  # uvloop raises RuntimeError if the socket was closed meanwhile
            raise StreamClosedError(f"the stream broke: {error}") from None

    async def read_some(self) -> bytes:
        """Read what has arrived, at least one byte. Nothing is read ahead until the next call, which saves a relay's memory."""
        socket = cast(asyncio.Transport, self._writer.transport)
        socket.resume_reading()
        try:
            data = await self._read(self._reader.read(READ_BUFFER_BYTES), 0)
        finally:
            self._linger_until_s = -math.inf  # a relay must pass on the end of a connection at once
        if not data:
            raise StreamClosedError("the stream has ended")
        socket.pause_reading()
        self._traffic.received_bytes += len(data)
        self.num_bytes += len(data)
        await self._traffic.download.pace(len(data))
        return data

    async def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        if asyncio.get_running_loop().time() < self._linger_until_s and not self._is_reading:
            self._lingering.add(self._reader, self._writer, peer=self.peer, deadline_s=self._linger_until_s)
            return
        self._writer.close()
        try:
            async with asyncio.timeout(CLOSE_S):
                await self._writer.wait_closed()
        except OSError, TimeoutError:
            pass
        finally:
            abort(self._writer)
