"""The interface to the network: streams between peers, and a distributed table (DHT) of small records.

There are two implementations: `protocol.libp2p` (the real network) and `protocol.simulated` (a simulated one in virtual
time). Both pass the tests in tests/protocol/test_transport.py. Both use `Incoming` and `is_admissible` below, so the
same limits apply.

A stream has a protocol name like `/llm-node/blob/1` and carries bytes in order, both ways. The transport has verified
that the other end has the private key of the peer id `stream.peer`.

Every coroutine may be cancelled. After a cancelled read or write the stream is unusable and must be closed. Callers set
their own deadlines with `asyncio.timeout`; only `open` has a timeout of its own.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Self

from protocol.errors import ProtocolError, TransportError
from protocol.identity import PeerId
from protocol.tasks import Tasks

logger = logging.getLogger(__name__)

MAX_STREAMS_PER_PEER = 32
MAX_STREAMS = 256
MAX_KEY_CHARS = 256
MAX_VALUE_BYTES = 4096
MAX_TTL_S = 600.0


class Stream(ABC):
    """One ordered, reliable, authenticated byte stream to a peer. Leaving its `async with` block closes both
    directions. Reading and writing raise StreamClosedError when the stream has ended."""

    peer: PeerId

    @abstractmethod
    async def read_exactly(self, num_bytes: int) -> bytes:
        """Read exactly `num_bytes`. The caller must have checked `num_bytes` against a limit."""

    @abstractmethod
    async def read_into(self, out: memoryview) -> None:
        """Fill `out` (one-dimensional, of single bytes) without copies. After an error it is partly filled."""

    @abstractmethod
    async def write(self, data: bytes | memoryview) -> None:
        """Write all of `data`; waits while the peer reads more slowly than we write."""

    @abstractmethod
    async def close(self) -> None:
        """Close both directions. Never raises; a second call does nothing. Data already written is still delivered."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()


Handler = Callable[[Stream], Awaitable[None]]
"""Serves one incoming stream. See `Incoming` for what happens when it returns or raises."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DhtEntry:
    """One record under a key of the DHT."""

    subkey: str
    value: bytes
    expires_at_s: float
    """Unix time."""


class Dht(ABC):
    """A distributed table of small signed records: key → {subkey: value}.

    The transport's `Validator` checks each record twice: when another peer stores it here, and when we read it from
    another peer.
    """

    @abstractmethod
    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float) -> bool:
        """Publish a record for `ttl_s` seconds. It replaces our earlier one under the same subkey, if it expires later.

        Returns:
            Whether at least one peer has stored it; this peer itself counts, too.
        """

    @abstractmethod
    async def get(self, key: str) -> list[DhtEntry]:
        """All valid, unexpired records under `key` on the nearest reachable peers. Nothing is cached."""


@dataclass(slots=True, kw_only=True)
class Traffic:
    """Bytes that our streams have carried since the start, without the DHT's traffic, headers and encryption."""

    sent_bytes: int = 0
    received_bytes: int = 0


class Transport(ABC):
    """One peer's access to the network. Entering its `async with` block starts it. Leaving the block ends all its
    streams and child processes."""

    peer_id: PeerId
    dht: Dht
    traffic: Traffic
    incoming: Incoming

    @abstractmethod
    async def addresses(self) -> list[str]:
        """Multiaddresses ending in `/p2p/<peer id>` at which others can dial us.

        Loopback addresses are included only if there are no others; unspecified ones (0.0.0.0) never.
        """

    def handle(self, protocol: str, handler: Handler) -> None:
        """Serve incoming streams of this protocol, before or after the transport has started."""
        self.incoming.handlers[protocol] = handler

    def unhandle(self, protocol: str) -> None:
        """Stop serving this protocol. Handlers that are running continue."""
        self.incoming.handlers.pop(protocol, None)

    @abstractmethod
    async def connect(self, address: str) -> PeerId:
        """Dial a multiaddress ending in `/p2p/<peer id>`; returns that id, which `open` can then reach.

        Raises:
            UserError: the address is malformed, or the clocks of the two machines differ too much.
            PeerUnreachableError: there is no answer, or another peer answers.
        """

    @abstractmethod
    async def open(self, peer: PeerId, protocol: str, *, timeout_s: float = 10.0) -> Stream:
        """Open a stream to `peer`, using existing connections, known addresses or the DHT's routing.

        Raises:
            PeerUnreachableError: the peer cannot be reached or does not serve `protocol`.
            DeadlineError: the stream was not open within `timeout_s`.
        """

    @abstractmethod
    async def learn(self, peer: PeerId, addresses: list[str]) -> list[str]:
        """Remember where `peer` can be dialled. The addresses come from that peer's record, so they are checked first.

        Returns:
            The addresses that are well formed and belong to `peer`. Only these may be stored or passed on.
        """

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    @abstractmethod
    async def __aexit__(self, *exc_info: object) -> None: ...


Validator = Callable[[str, str, bytes, float], bool]
"""(key, subkey, value, expires_at_s) → whether the record is valid, and so may be stored and used."""


def is_admissible(
    validator: Validator | None, key: str, subkey: str, value: bytes, expires_at_s: float, now_s: float
) -> bool:
    """Whether a record is within the limits of size and time, and `validator` (if any) accepts it."""
    if not (math.isfinite(expires_at_s) and now_s < expires_at_s <= now_s + MAX_TTL_S):
        return False
    if len(key) > MAX_KEY_CHARS or len(subkey) > MAX_KEY_CHARS or len(value) > MAX_VALUE_BYTES:
        return False
    return validator is None or validator(key, subkey, value, expires_at_s)


def log_violation(error: Exception, peer: PeerId, protocol: str) -> None:
    """If `error` shows that `peer` broke the rules of `protocol`, log it. Other errors are normal."""
    if isinstance(error, ProtocolError):
        logger.warning("peer %s broke the protocol %s: %s", error.peer or peer, protocol, error.reason)


class Incoming:
    """Passes incoming streams to their handlers, within limits per peer and in total.

    Each handler runs as a task. When it ends, the stream is closed. If it raises a ProtocolError, the peer is named in
    the log. A TransportError or TimeoutError is normal, and any other exception is logged as a bug. None of them stops
    the transport.
    """

    def __init__(self, *, per_peer: int = MAX_STREAMS_PER_PEER, in_total: int = MAX_STREAMS) -> None:
        self._per_peer = per_peer
        self._in_total = in_total
        self.handlers: dict[str, Handler] = {}
        self.num_bugs = 0
        """Handlers that ended with an unexpected exception."""
        self._open_streams: Counter[PeerId] = Counter()
        self.tasks = Tasks()

    def accept(self, protocol: str, stream: Stream) -> None:
        """Start serving `stream` and return at once."""
        self.tasks.spawn(self._serve(protocol, stream))

    async def _serve(self, protocol: str, stream: Stream) -> None:
        handler = self.handlers.get(protocol)
        is_crowded = self._open_streams[stream.peer] >= self._per_peer or len(self.tasks) > self._in_total
        if handler is None or is_crowded:
            await stream.close()
            return
        self._open_streams[stream.peer] += 1
        try:
            async with stream:
                await handler(stream)
        except ProtocolError as error:
            log_violation(error, stream.peer, protocol)
        except (TransportError, TimeoutError) as error:
            logger.debug("stream %s from %s ended: %s", protocol, stream.peer, str(error) or "timeout")
        except Exception:
            self.num_bugs += 1
            logger.exception("bug in the handler of %s", protocol)
        finally:
            self._open_streams[stream.peer] -= 1
            if not self._open_streams[stream.peer]:
                del self._open_streams[stream.peer]
