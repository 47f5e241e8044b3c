"""Controls p2pd, the go-libp2p daemon that does our networking, through its control socket.

If p2pd dies or its sockets are deleted, it is started again within two seconds, with the same identity, port and handlers.
Every DHT call, incoming and outgoing, is checked (protocol/libp2p/dht_checks.py).

This module sends the control requests itself, because hivemind leaves the socket of each request open after the answer.
"""

import asyncio
import contextlib
import functools
import logging
import math
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any

from protocol.deadlines import QUICK_REPLY_S, RETRY_LATER_S
from protocol.errors import PeerUnreachableError, UserError, one_line
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.helpers.bounded_table import MAX_REMEMBERED_PEERS, BoundedTable
from protocol.identity import PeerId
from protocol.libp2p.addresses import dialable, with_known_port
from protocol.libp2p.dht_checks import CallGuard, check_response
from protocol.libp2p.hivemind import (
    CallHandler,
    Multiaddr,
    MultiaddrError,
    P2PDaemonError,
    PeerID,
    RestartableP2P,
    p2pd_pb2,
    read_pbmsg_safe,
    write_pbmsg,
)
from protocol.libp2p.process import MAX_MESSAGE_BYTES, DaemonProcess
from protocol.libp2p.streams import DirectReader, Libp2pStream, LingeringSockets, abort
from protocol.wire.transport import Stream, Traffic

logger = logging.getLogger(__name__)
_FIRST_RESPAWN_DELAY_S = 0.2
_BACKLOG = 1024
"""Incoming streams that wait while this process is busy. p2pd resets further ones."""
_CIRCUIT = Multiaddr("/p2p-circuit").to_bytes()
_UNWANTED_PROTOCOLS = ("/ipfs/id/push/1.0.0", "/ipfs/ping/1.0.0", "/libp2p/circuit/relay/0.2.0/hop")
"""p2pd would serve these to strangers, and has no options against that. It would store, echo and relay what they send."""

_CONTROL_ERRORS = (OSError, asyncio.IncompleteReadError, P2PDaemonError)
OTHER_PEER_ANSWERS = "another peer answers there"
_DIAL_FAILURES = {
    "peer id mismatch": OTHER_PEER_ANSWERS,
    "connection refused": "the connection was refused",
    "network is unreachable": "this machine has no route to it",
    "no route to host": "this machine has no route to it",
    "no good addresses": "its name cannot be resolved, or its address cannot be dialled",
    "failed to negotiate": "something other than a peer answers there",
    "timeout": "no answer",
    "deadline exceeded": "no answer",
    "dial backoff": "the last attempt has just failed",
}
"""Parts of the errors of go-libp2p, each with its meaning for users."""

Request = p2pd_pb2.Request


class Daemon(RestartableP2P):
    """Controls p2pd and starts it again if it dies.

    Args:
        on_stream: called with (protocol, stream) for each incoming stream of a protocol given to `serve`.
        on_respawn: awaited each time p2pd has been started again.
        before_call: awaited before each DHT call, to connect to its peer.
    """

    def __init__(
        self,
        process: DaemonProcess,
        *,
        traffic: Traffic,
        on_stream: Callable[[str, Stream], object],
        on_respawn: Callable[[], Coroutine[Any, Any, None]],
        before_call: Callable[[PeerId], Coroutine[Any, Any, None]],
    ) -> None:
        self.call_guard = CallGuard()
        super().__init__(guard=self._guard_calls, check_response=check_response, traffic=traffic)
        self.ready = asyncio.Event()
        """Set while p2pd is running."""
        self.num_respawns = 0
        self._process = process
        self._on_stream = on_stream
        self._on_respawn = on_respawn
        self._before_call = before_call
        self._streams: weakref.WeakSet[Libp2pStream] = weakref.WeakSet()
        self._lingering = LingeringSockets()
        self._used_at_s = BoundedTable[PeerId, float]()
        self._protocols: list[str] = []
        self._addresses: list[str] = []
        self._tasks = BackgroundTasks()
        self._server: asyncio.Server | None = None
        self._is_accepting = False
        self._accepted: list[asyncio.StreamWriter] = []
        """Open incoming streams. `shutdown` closes them, because a task that is cancelled before its first step runs no
        clean-up code."""

    @property
    def listen(self) -> list[str]:
        """The addresses that p2pd listens on."""
        return self._process.listen

    @property
    def own_id(self) -> PeerId:
        """The peer id of p2pd, once it has started."""
        return PeerId(self.peer_id.to_base58())

    def has_streams(self, peer: PeerId) -> bool:
        """Whether a stream to or from `peer` is open. DHT calls do not count."""
        return any(stream.peer == peer and not stream.is_closed for stream in self._streams)

    def idle_times_s(self, peers: Iterable[PeerId]) -> dict[PeerId, float]:
        """For how long each peer has had neither an open stream nor a DHT call. Call this regularly: a stream counts as
        closed since the last call that saw it open."""
        for peer in {stream.peer for stream in self._streams if not stream.is_closed}:
            self.note_use(peer)
        now_s = asyncio.get_running_loop().time()
        return {peer: now_s - self._used_at_s.get(peer, -math.inf) for peer in peers}

    def note_use(self, peer: PeerId) -> None:
        """Set the idle time of a peer to zero."""
        self._used_at_s[peer] = asyncio.get_running_loop().time()

    def _guard_calls(self, handler: CallHandler) -> CallHandler:
        async def serve(request: Any, context: Any) -> Any:
            self.note_use(PeerId(context.remote_id.to_base58()))
            return await handler(request, context)

        return self.call_guard.wrap(serve)

    async def call_protobuf_handler(self, peer_id: PeerID, *args: Any, **kwargs: Any) -> Any:
        """Make a DHT call. p2pd alone would not find the peer, because hivemind gives it no address."""
        self.note_use(PeerId(peer_id.to_base58()))
        await self._before_call(PeerId(peer_id.to_base58()))
        return await super().call_protobuf_handler(peer_id, *args, **kwargs)

    async def start(self) -> None:
        """Start p2pd, and a task that starts it again whenever it dies.

        Raises:
            UserError: a port is taken, an address is wrong, or p2pd does not start.
        """
        self._is_accepting = True
        try:
            await self._new_sockets()
            await self._begin()
            await self.host_addresses()
            listen = self._process.listen
            self._process.listen = [with_known_port(address, self._addresses) for address in listen]
        except _CONTROL_ERRORS as error:
            await self.shutdown()
            raise UserError(f"p2pd does not answer ({one_line(error)}); start this program again") from None
        except BaseException:
            await self.shutdown()
            raise
        self._tasks.spawn(self._supervise())

    async def shutdown(self) -> None:
        """End p2pd, all tasks and all sockets. A second call does nothing."""
        self._is_accepting = False
        try:
            await self._tasks.end()
            await self._lingering.wait()
        finally:
            await self._close_all()

    async def _close_all(self) -> None:
        await self._end()
        await self._lingering.close()
        for writer in self._accepted:
            abort(writer)
        self._accepted = []
        server, self._server = self._server, None
        if server is not None:
            server.close()
            await server.wait_closed()  # this waits until all accepted streams are closed
        self._process.remove_directory()

    async def _new_sockets(self) -> None:
        """Listen for streams in a new directory. The old one may be gone, and another user may have taken its name."""
        if self._server is not None:
            self._server.close()
        self._process.make_directory()
        self._server = await asyncio.get_running_loop().create_unix_server(
            lambda: asyncio.StreamReaderProtocol(DirectReader(), self._accept),
            self._process.stream_socket,
            backlog=_BACKLOG,
        )

    async def _begin(self) -> None:
        await self._process.start()
        for protocol in _UNWANTED_PROTOCOLS:
            await self._remove_built_in(protocol)
        control, streams = map(_address_of, (self._process.control_socket, self._process.stream_socket))
        await self.attach(control, streams, max_message_bytes=MAX_MESSAGE_BYTES)
        self.peer_id = PeerID((await self._ask(Request(type=Request.IDENTIFY))).identify.id)
        for protocol in self._protocols:
            await self._register(protocol)
        self.ready.set()

    async def _end(self) -> None:
        self.ready.clear()
        await self._process.stop()
        await self.detach()

    async def _supervise(self) -> None:
        while True:
            died = asyncio.ensure_future(self._process.wait())
            try:
                await asyncio.wait((died, self.disconnected), return_when=asyncio.FIRST_COMPLETED)
            finally:
                died.cancel()
            logger.warning("p2pd has ended; starting it again")
            await self._end()
            delay_s = _FIRST_RESPAWN_DELAY_S
            while not self.ready.is_set():
                try:
                    await self._new_sockets()
                    await self._begin()
                except (UserError, *_CONTROL_ERRORS) as error:
                    logger.error("could not start p2pd again, retrying: %s", error)
                    await self._end()
                    await asyncio.sleep(delay_s)
                    delay_s = min(2.0 * delay_s, RETRY_LATER_S)
            self.num_respawns += 1
            self._tasks.spawn(self._on_respawn())

    # ---- requests to p2pd ----

    @contextlib.asynccontextmanager
    async def _control(self) -> AsyncIterator[tuple[DirectReader, asyncio.StreamWriter]]:
        """A new connection to p2pd. It is closed if the `async with` block fails, and stays open otherwise."""
        loop = asyncio.get_running_loop()
        reader = DirectReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.create_unix_connection(lambda: protocol, str(self._process.control_socket))
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        try:
            yield reader, writer
        except BaseException:
            abort(writer)
            raise

    async def _ask(self, request: Any) -> Any:
        async with self._control() as (reader, writer):
            response = await _exchange(request, reader, writer)
            abort(writer)
            return response

    async def connect(self, peer: PeerId, addresses: list[str], *, timeout_s: float) -> None:
        """Connect to a peer at one of `addresses`; returns at once if there is a connection already.

        Raises:
            PeerUnreachableError: no connection could be made.
        """
        try:
            connect = p2pd_pb2.ConnectRequest(
                peer=binary_id(peer),
                addrs=[Multiaddr(address).to_bytes() for address in addresses],
                timeout=max(1, round(timeout_s)),
            )
            await self._ask(Request(type=Request.CONNECT, connect=connect))
        except (ValueError, MultiaddrError, *_CONTROL_ERRORS) as error:
            logger.debug("cannot connect to %s: %s", peer, one_line(error))
            cause = next((plain for sign, plain in _DIAL_FAILURES.items() if sign in str(error)), "no connection")
            raise PeerUnreachableError(cause) from None

    async def disconnect(self, peer: PeerId) -> None:
        """Close all connections to a peer, with their streams."""
        request = p2pd_pb2.DisconnectRequest(peer=binary_id(peer))
        with contextlib.suppress(*_CONTROL_ERRORS):
            await self._ask(Request(type=Request.DISCONNECT, disconnect=request))

    async def _connections(self) -> Any:
        try:
            return (await self._ask(Request(type=Request.LIST_PEERS))).peers
        except _CONTROL_ERRORS:
            return []

    async def remote_addresses(self, peer: PeerId) -> list[bytes]:
        """The binary multiaddress of each connection to a peer."""
        target = binary_id(peer)
        return [info.addrs[0] for info in await self._connections() if info.id == target]

    async def is_connected(self, peer: PeerId) -> bool:
        """Whether there is a direct or relayed connection to a peer."""
        try:
            return bool(await self.remote_addresses(peer))
        except ValueError:  # a malformed id
            return False

    async def is_direct(self, peer: PeerId) -> bool:
        """Whether there is a connection to a peer that does not pass a relay."""
        with contextlib.suppress(ValueError):  # a malformed id
            return any(not address.endswith(_CIRCUIT) for address in await self.remote_addresses(peer))
        return False

    async def connected_peers(self) -> dict[PeerId, bool]:
        """The connected peers, each with whether one of its connections is direct."""
        connections = await self._connections()
        direct = {info.id for info in connections if not info.addrs[0].endswith(_CIRCUIT)}
        return {_text_id(info.id): info.id in direct for info in connections}

    def _new_stream(self, peer: PeerId, reader: DirectReader, writer: asyncio.StreamWriter) -> Libp2pStream:
        stream = Libp2pStream(peer, reader, writer, self._traffic, lingering=self._lingering)
        self._streams.add(stream)
        self.note_use(peer)
        return stream

    async def open_stream(self, peer: PeerId, protocol: str, *, timeout_s: float) -> Libp2pStream:
        """Open a stream to a peer. Without a connection, p2pd dials whatever addresses that peer has told it earlier.

        Raises:
            PeerUnreachableError: the stream could not be opened.
        """
        try:
            stream_open = p2pd_pb2.StreamOpenRequest(
                peer=binary_id(peer), proto=[protocol], timeout=max(1, round(timeout_s))
            )
            async with self._control() as (reader, writer):
                await _exchange(Request(type=Request.STREAM_OPEN, streamOpen=stream_open), reader, writer)
                return self._new_stream(peer, reader, writer)
        except (ValueError, *_CONTROL_ERRORS) as error:
            raise PeerUnreachableError(f"{peer} is not reachable for {protocol}: {one_line(error)}") from None

    async def host_addresses(self) -> list[str]:
        """The addresses at which others can dial us. If p2pd has just died, these are the last known addresses."""
        with contextlib.suppress(*_CONTROL_ERRORS):
            self._addresses = self._process.without_observed(await self.listed_addresses())
        return dialable(self._addresses, self.own_id)

    async def listed_addresses(self) -> list[str]:
        """All addresses that p2pd takes for its own."""
        identify = (await self._ask(Request(type=Request.IDENTIFY))).identify
        return [str(Multiaddr(raw)) for raw in identify.addrs]

    # ---- incoming streams ----

    async def serve(self, protocol: str) -> None:
        """Make p2pd pass us the incoming streams of this protocol, also after p2pd was started again."""
        if protocol not in self._protocols:
            self._protocols.append(protocol)
            with contextlib.suppress(*_CONTROL_ERRORS):  # if p2pd has just died, `_begin` registers the protocol
                await self._register(protocol)

    async def _register(self, protocol: str) -> None:
        address = _address_of(self._process.stream_socket).to_bytes()
        handler = p2pd_pb2.StreamHandlerRequest(addr=address, proto=[protocol], balanced=False)
        await self._ask(Request(type=Request.STREAM_HANDLER, streamHandler=handler))

    async def _remove_built_in(self, protocol: str) -> None:
        """p2pd removes only our handlers, so one of ours replaces its own first."""
        await self._register(protocol)
        handler = p2pd_pb2.RemoveStreamHandlerRequest(
            addr=_address_of(self._process.stream_socket).to_bytes(), proto=[protocol]
        )
        await self._ask(Request(type=Request.REMOVE_STREAM_HANDLER, removeStreamHandler=handler))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert isinstance(reader, DirectReader)
        if not self._is_accepting:  # we are shutting down
            abort(writer)
            return
        self._accepted = [other for other in self._accepted if not other.is_closing()] + [writer]
        self._tasks.spawn(self._start_stream(reader, writer))

    async def _start_stream(self, reader: DirectReader, writer: asyncio.StreamWriter) -> None:
        """Read from p2pd which peer has opened the stream, then pass the stream on."""
        info = p2pd_pb2.StreamInfo()
        try:
            async with asyncio.timeout(QUICK_REPLY_S):
                await read_pbmsg_safe(reader, info)
            peer = PeerId(PeerID(info.peer).to_base58())
            stream = self._new_stream(peer, reader, writer)
            with contextlib.suppress(ValueError, MultiaddrError):
                stream.origin = str(Multiaddr(info.addr))
            self._on_stream(info.proto, stream)
        except (TimeoutError, *_CONTROL_ERRORS):
            abort(writer)
        except BaseException:
            abort(writer)
            raise


def binary_id(peer: PeerId) -> bytes:
    """A peer id as libp2p sends it. Raises ValueError if it is not base58."""
    return bytes(PeerID.from_base58(peer).to_bytes())


@functools.lru_cache(maxsize=MAX_REMEMBERED_PEERS)
def _text_id(binary: bytes) -> PeerId:
    """Base58 is slow, and all connections are listed every second."""
    return PeerId(PeerID(binary).to_base58())


async def _exchange(request: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Any:
    await write_pbmsg(writer, request)
    response = p2pd_pb2.Response()
    await read_pbmsg_safe(reader, response)
    if response.type == p2pd_pb2.Response.ERROR:
        raise P2PDaemonError(response.error.msg)
    return response


def _address_of(socket: Path) -> Multiaddr:
    return Multiaddr(f"/unix{socket}")
