"""p2pd, the go-libp2p daemon that does our networking: its process, its control socket, and the sockets of its streams.

hivemind's `P2P` class implements the daemon's protocol, and hivemind's DHT needs a `P2P`. `Daemon` is a subclass with
these changes:

- p2pd has a private directory and ends when this process ends. If p2pd dies, it is started again within two seconds,
  with the same identity, port and handlers.
- The socket of each control request is closed after the answer; hivemind leaves it open.
- Pending calls fail at once when p2pd dies; in hivemind they never end.
- Every DHT call, incoming and outgoing, is checked (protocol/libp2p/hivemind.py).
"""

import asyncio
import contextlib
import fcntl
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, SupportsIndex, TypeVar
from uuid import UUID

import psutil

from protocol.errors import PeerUnreachableError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.libp2p.addresses import check_port_is_free, dialable, is_loopback, with_known_port
from protocol.libp2p.hivemind import (
    P2P,
    P2PD_FILENAME,
    CallGuard,
    ControlClient,
    DaemonConnector,
    Multiaddr,
    MultiaddrError,
    P2PDaemonError,
    PeerID,
    binaries,
    check_response,
    p2pd_pb2,
    read_pbmsg_safe,
    write_pbmsg,
)
from protocol.transport import Stream, Tasks, Traffic

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_MESSAGE_BYTES = 4 << 20
READ_BUFFER_BYTES = 1 << 18
_LINGER_S = 2.0
"""Time that a closed stream has to pass its last bytes to p2pd."""
_START_TIMEOUT_S = 15.0
_STOP_TIMEOUT_S = 1.0
_FIRST_RESPAWN_DELAY_S, _LAST_RESPAWN_DELAY_S = 0.2, 60.0
_HEADER_TIMEOUT_S = 5.0
_MAX_SOCKET_PATH_BYTES = 100  # the kernel's limit is 108
_GO_SETTINGS = {"GOMEMLIMIT": "512MiB", "GOGC": "400"}
"""With these settings Go collects garbage less often, which saves a third of the processor time for bulk data. The heap
stays below 512 MiB."""


# ---- the process ----


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonConfig:
    """How p2pd is started.

    Args:
        runtime_dir: private directory for p2pd's sockets; each node needs its own.
        listen: TCP multiaddresses to listen on; with port 0 the machine chooses the port.
        announce: addresses to tell other peers instead of the machine's own, for port forwarding.
        initial_peers: full addresses of peers through which this node joins the network. Some may be offline.
        relays: full addresses of nodes with `relay_service`, which relay for this node if it is behind a router.
        relay_service: whether to relay for such nodes. Only for machines that can be reached from everywhere.
    """

    runtime_dir: Path
    listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",)
    announce: Sequence[str] = ()
    initial_peers: Sequence[str] = ()
    relays: Sequence[str] = ()
    relay_service: bool = False


class DaemonProcess:
    """At most one running p2pd, in its own directory."""

    def __init__(self, key_file: Path, config: DaemonConfig) -> None:
        self.listen = list(config.listen)
        """Listen addresses for the next start. After the first start they contain the real ports instead of zeros."""
        self.relays = list(config.relays)
        """See `DaemonConfig`; for the next start."""
        self.control_socket = config.runtime_dir.absolute() / "control.sock"
        self.stream_socket = config.runtime_dir.absolute() / "streams.sock"
        self._key_file, self._config = key_file, config
        self._pid_file = config.runtime_dir / "p2pd.pid"
        self._lock_file: int | None = None
        self._child: asyncio.subprocess.Process | None = None
        self._drain: asyncio.Task[None] | None = None

    def claim_directory(self) -> None:
        """Create and lock the directory. If a crash has left a p2pd and its files there, end and remove them.

        Raises:
            UserError: another process uses the directory, its path is too long, or it cannot be written.
        """
        directory = self._config.runtime_dir
        if len(os.fsencode(self.control_socket)) > _MAX_SOCKET_PATH_BYTES:
            raise UserError(f"{directory} is too long a path for a socket; set TMPDIR to a folder with a shorter path")
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory.chmod(0o700)
            lock_file = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise UserError(
                f"cannot keep sockets in {directory}: {error.strerror}; free some space there, "
                "or set TMPDIR to another folder"
            ) from None
        try:
            fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock_file)
            raise UserError(f"another node runs in {directory}; stop it or choose another directory") from None
        self._lock_file = lock_file
        self._clean_directory()

    def release_directory(self) -> None:
        """Undo `claim_directory`. A second call does nothing."""
        if self._lock_file is not None:
            self._clean_directory()
            os.close(self._lock_file)
            self._lock_file = None

    def _clean_directory(self) -> None:
        with contextlib.suppress(OSError, ValueError, psutil.Error):
            pid, started_at_s = self._pid_file.read_text().split()
            stale = psutil.Process(int(pid))
            if stale.create_time() == float(started_at_s):  # otherwise another process has this pid now
                stale.kill()
        for path in (self._pid_file, *self._config.runtime_dir.glob("*.sock")):
            path.unlink(missing_ok=True)

    async def start(self) -> None:
        """Start p2pd and wait until it serves its control socket.

        Raises:
            UserError: a port is taken, an address is wrong, or p2pd does not start.
        """
        for address in self.listen:
            check_port_is_free(address)
        self.control_socket.unlink(missing_ok=True)
        launcher = str(Path(__file__).with_name("launch.py"))
        binary = str(Path(binaries.__path__[0]) / P2PD_FILENAME)
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-I", "-S", launcher, str(os.getpid()), binary, *self._arguments()),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,  # so Ctrl-C does not end p2pd before this node has announced that it leaves
            env=os.environ | {"GOLOG_LOG_LEVEL": "error", "GOLOG_LOG_FMT": "json", **_GO_SETTINGS},
        )
        self._child = child
        with contextlib.suppress(OSError, psutil.Error):  # the file is only needed after a crash
            self._pid_file.write_text(f"{child.pid} {psutil.Process(child.pid).create_time()!r}")
        assert child.stdout is not None
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                await _wait_until_up(child.stdout)
        except TimeoutError:
            raise UserError(
                f"p2pd did not start within {_START_TIMEOUT_S:g} s; close other programs and try again"
            ) from None
        self._drain = asyncio.get_running_loop().create_task(_drain(child.stdout))

    def _arguments(self) -> list[str]:
        config = self._config
        options = {
            "listen": f"/unix{self.control_socket}",
            "id": self._key_file,
            "hostAddrs": ",".join(self.listen),
            "announceAddrs": ",".join(config.announce),
            "trustedRelays": ",".join(self.relays),
            "autoRelay": int(bool(self.relays)),
            "relayDiscovery": 0,
            "relay": 1,
            "relayService": 0,  # see `Relay` in protocol/libp2p/transport.py
            "forceReachabilityPublic": int(config.relay_service),
            "autonat": 1,
            "natPortMap": int(not all(map(is_loopback, self.listen))),
            "connManager": 1,
            "connGrace": "10s",
            "dhtServer": 1,
            "tls": 1,
            "noise": 0,
            "idleTimeout": "30s",
            "persistentConnMaxMsgSize": MAX_MESSAGE_BYTES,
        }
        return [f"-{name}={value}" for name, value in options.items() if value != ""]

    async def wait(self) -> None:
        """Return when p2pd has ended."""
        assert self._child is not None
        await self._child.wait()

    def terminate(self) -> None:
        """Ask p2pd to end, and do not wait for it."""
        if self._child is not None:
            _signal(self._child, signal.SIGTERM)

    async def stop(self) -> None:
        """End p2pd if it is running."""
        child, self._child = self._child, None
        if child is None:
            return
        _signal(child, signal.SIGTERM)
        try:
            async with asyncio.timeout(_STOP_TIMEOUT_S):
                await child.wait()
        except TimeoutError:
            _signal(child, signal.SIGKILL)
            await child.wait()
        if self._drain is not None:
            await self._drain  # ends with p2pd's output
            self._drain = None


def _signal(child: asyncio.subprocess.Process, number: signal.Signals) -> None:
    # Not `child.terminate()`: it polls the process first, and may take the exit status that asyncio is waiting for.
    if child.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.pid, number)


async def _wait_until_up(output: asyncio.StreamReader) -> None:
    last_line = ""
    async for raw in output:
        line = raw.decode(errors="replace").strip()
        if line.startswith("Peer ID:"):
            return
        last_line = line or last_line
    problem = f"p2pd, the program for connections, did not start: {last_line[:200]}"
    raise UserError(f"{problem}; check --listen, --announce and the identity file")


async def _drain(output: asyncio.StreamReader) -> None:
    """Read and log p2pd's output. Otherwise the pipe would fill up and block p2pd."""
    while text := await output.read(1 << 16):
        logger.debug("p2pd: %s", text.decode(errors="replace").rstrip())


# ---- streams ----


class DirectReader(asyncio.StreamReader):
    """An asyncio stream reader that can also read directly into the caller's buffer.

    asyncio alone copies each byte three times. Reading directly takes 0.7 s of processor time per GiB instead of 3 s.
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
            self._target, self._filled = memoryview(b""), None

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


class Libp2pStream(Stream):
    """A `Stream` over a socket of p2pd."""

    def __init__(self, peer: PeerId, reader: DirectReader, writer: asyncio.StreamWriter, traffic: Traffic) -> None:
        self.peer = peer
        self._reader, self._writer = reader, writer
        self._traffic = traffic
        self._is_closed = False

    async def read_exactly(self, num_bytes: int) -> bytes:
        return await self._read(self._reader.readexactly(num_bytes), num_bytes)

    async def read_into(self, out: memoryview) -> None:
        await self._read(self._reader.read_into(out), out.nbytes)

    async def _read(self, reading: Coroutine[Any, Any, T], num_bytes: int) -> T:
        if self._is_closed:
            reading.close()
            raise StreamClosedError("the stream is closed")
        try:
            data = await reading
        except asyncio.IncompleteReadError as error:
            missing = (error.expected or num_bytes) - len(error.partial)
            raise StreamClosedError(f"the stream ended {missing} of {num_bytes} bytes early") from None
        except OSError as error:
            raise StreamClosedError(f"the stream broke: {error}") from None
        self._traffic.received_bytes += num_bytes
        return data

    async def write(self, data: bytes | memoryview) -> None:
        if self._is_closed or self._reader.at_eof() or self._writer.is_closing():
            raise StreamClosedError("the stream is closed")
        try:
            self._writer.write(data)
            await self._writer.drain()
        except (OSError, RuntimeError) as error:  # uvloop raises RuntimeError if the socket was closed meanwhile
            raise StreamClosedError(f"the stream broke: {error}") from None
        self._traffic.sent_bytes += memoryview(data).nbytes

    async def read_some(self) -> bytes:
        """Read what has arrived, at least one byte."""
        if not (data := await self._read(self._reader.read(READ_BUFFER_BYTES), 0)):
            raise StreamClosedError("the stream has ended")
        self._traffic.received_bytes += len(data)
        return data

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._writer.close()
        try:
            async with asyncio.timeout(_LINGER_S):
                await self._writer.wait_closed()
        except (OSError, TimeoutError):
            pass
        finally:
            self._writer.transport.abort()


# ---- the control socket ----

_CONTROL_ERRORS = (OSError, asyncio.IncompleteReadError, P2PDaemonError)

Request = p2pd_pb2.Request


class _PendingCalls(dict[UUID, "asyncio.Future[Any]"]):
    """Calls that wait for p2pd's answer.

    When an answer arrives, hivemind checks that the call is `in` this dictionary and sets its result. If the caller has
    just been cancelled, this would raise an error and end hivemind's reader. So `in` is false for cancelled calls.
    """

    def __contains__(self, call_id: object) -> bool:
        future = self.get(call_id)  # type: ignore[call-overload]
        return future is not None and not future.done()


class Daemon(P2P):  # type: ignore[misc]  # hivemind is untyped
    """Controls p2pd and starts it again if it dies.

    Args:
        on_stream: called with (protocol, stream) for each incoming stream of a protocol given to `serve`.
        on_respawn: awaited each time p2pd has been started again.
    """

    def __init__(
        self,
        process: DaemonProcess,
        *,
        traffic: Traffic,
        on_stream: Callable[[str, Stream], None],
        on_respawn: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        super().__init__()
        self.ready = asyncio.Event()
        """Set while p2pd is running."""
        self.num_respawns = 0
        self._process = process
        self._traffic = traffic
        self._on_stream = on_stream
        self._on_respawn = on_respawn
        self._connector = DaemonConnector(control_maddr=Multiaddr(f"/unix{process.control_socket}"))
        self._stream_address = Multiaddr(f"/unix{process.stream_socket}")
        self._protocols: list[str] = []
        self._unary: dict[str, tuple[Callable[..., Awaitable[Any]], Any]] = {}
        self._addresses: list[str] = []
        self._guard = CallGuard()
        self._tasks = Tasks()
        self._server: asyncio.Server | None = None
        self._accepted: list[asyncio.StreamWriter] = []
        """Open incoming streams. `shutdown` closes them, because a task that is cancelled before its first step runs no
        clean-up code."""

    def __del__(self) -> None:
        """Disables hivemind's clean-up, because `shutdown` does it."""

    async def start(self) -> None:
        """Start p2pd, and a task that starts it again whenever it dies.

        Raises:
            UserError: a port or the directory is taken, an address is wrong, or p2pd does not start.
        """
        self._process.claim_directory()
        try:
            loop = asyncio.get_running_loop()
            self._server = await loop.create_unix_server(
                lambda: asyncio.StreamReaderProtocol(DirectReader(), self._accept), self._process.stream_socket
            )
            await self._begin()
            await self.host_addresses()
            listen = self._process.listen
            self._process.listen = [with_known_port(address, self._addresses) for address in listen]
        except _CONTROL_ERRORS as error:
            await self.shutdown()
            raise UserError(f"p2pd does not answer ({_short(error)}); start this program again") from None
        except BaseException:
            await self.shutdown()
            raise
        self._tasks.spawn(self._supervise())

    async def shutdown(self) -> None:
        """End p2pd, all tasks and all sockets. A second call does nothing."""
        await self._tasks.end()
        await self._end()
        server, self._server = self._server, None
        if server is not None:
            server.close()
            await server.wait_closed()
        for writer in self._accepted:
            writer.transport.abort()
        self._accepted = []
        self._process.release_directory()

    async def _begin(self) -> None:
        await self._process.start()
        control = await ControlClient.create(
            self._connector, self._stream_address, persistent_conn_max_msg_size=MAX_MESSAGE_BYTES
        )
        control._pending_calls = _PendingCalls()
        self._client = control
        self.peer_id = PeerID((await self._ask(Request(type=Request.IDENTIFY))).identify.id)
        for name, (handler, input_type) in self._unary.items():
            await super()._add_protobuf_unary_handler(name, handler, input_type)
        for protocol in self._protocols:
            await self._register(protocol)
        self._alive = True
        self.ready.set()

    async def _end(self) -> None:
        self.ready.clear()
        await self._process.stop()
        control, self._client, self._alive = self._client, None, False
        if control is not None:
            for future in control._pending_calls.values():
                if not future.done():
                    future.set_exception(P2PDaemonError("p2pd ended"))
            tasks = [control._read_task, control._write_task, *control._handler_tasks.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _supervise(self) -> None:
        while True:
            died = asyncio.ensure_future(self._process.wait())
            try:
                await asyncio.wait((died, self._client._read_task), return_when=asyncio.FIRST_COMPLETED)
            finally:
                died.cancel()
            logger.warning("p2pd has ended; starting it again")
            await self._end()
            delay_s = _FIRST_RESPAWN_DELAY_S
            while not self.ready.is_set():
                try:
                    await self._begin()
                except (UserError, *_CONTROL_ERRORS) as error:
                    logger.error("could not start p2pd again, retrying: %s", error)
                    await self._end()
                    await asyncio.sleep(delay_s)
                    delay_s = min(2.0 * delay_s, _LAST_RESPAWN_DELAY_S)
            self.num_respawns += 1
            self._tasks.spawn(self._on_respawn())

    def forget_ended_calls(self) -> None:
        """Drop incoming calls that have ended; hivemind keeps cancelled calls until the process ends."""
        if self._client is not None:
            tasks = self._client._handler_tasks
            for call_id in [call_id for call_id, task in tasks.items() if task.done()]:
                del tasks[call_id]

    # ---- requests to p2pd ----

    @contextlib.asynccontextmanager
    async def _control(self) -> AsyncIterator[tuple[DirectReader, asyncio.StreamWriter]]:
        """A new connection to p2pd. It is closed if the `async with` block fails, and stays open otherwise."""
        loop, reader = asyncio.get_running_loop(), DirectReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.create_unix_connection(lambda: protocol, str(self._process.control_socket))
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        try:
            yield reader, writer
        except BaseException:
            writer.transport.abort()
            raise

    async def _ask(self, request: Any) -> Any:
        async with self._control() as (reader, writer):
            response = await _exchange(request, reader, writer)
            writer.transport.abort()
            return response

    async def connect(self, peer: PeerId, addresses: list[str], *, timeout_s: float) -> None:
        """Connect to a peer at one of `addresses`; returns at once if there is a connection already.

        Raises:
            PeerUnreachableError: no connection could be made.
        """
        try:
            connect = p2pd_pb2.ConnectRequest(
                peer=PeerID.from_base58(peer).to_bytes(),
                addrs=[Multiaddr(address).to_bytes() for address in addresses],
                timeout=max(1, round(timeout_s)),
            )
            await self._ask(Request(type=Request.CONNECT, connect=connect))
        except (ValueError, MultiaddrError, *_CONTROL_ERRORS) as error:
            raise PeerUnreachableError(f"{peer} is not reachable: {_short(error)}") from None

    async def open_stream(self, peer: PeerId, protocol: str, *, timeout_s: float) -> Libp2pStream:
        """Open a stream to a peer that p2pd is connected to or can find.

        Raises:
            PeerUnreachableError: the stream could not be opened.
        """
        try:
            stream_open = p2pd_pb2.StreamOpenRequest(
                peer=PeerID.from_base58(peer).to_bytes(), proto=[protocol], timeout=max(1, round(timeout_s))
            )
            async with self._control() as (reader, writer):
                await _exchange(Request(type=Request.STREAM_OPEN, streamOpen=stream_open), reader, writer)
                return Libp2pStream(peer, reader, writer, self._traffic)
        except (ValueError, *_CONTROL_ERRORS) as error:
            raise PeerUnreachableError(f"{peer} is not reachable for {protocol}: {_short(error)}") from None

    async def host_addresses(self) -> list[str]:
        """The addresses at which others can dial us. If p2pd has just died, these are the last known addresses."""
        with contextlib.suppress(*_CONTROL_ERRORS):
            identify = (await self._ask(Request(type=Request.IDENTIFY))).identify
            self._addresses = [str(Multiaddr(raw)) for raw in identify.addrs]
        return dialable(self._addresses, PeerId(self.peer_id.to_base58()))

    # ---- incoming streams ----

    async def serve(self, protocol: str) -> None:
        """Make p2pd pass us the incoming streams of this protocol, also after p2pd was started again."""
        if protocol not in self._protocols:
            self._protocols.append(protocol)
            with contextlib.suppress(*_CONTROL_ERRORS):  # if p2pd has just died, `_begin` registers the protocol
                await self._register(protocol)

    async def _register(self, protocol: str) -> None:
        address = self._stream_address.to_bytes()
        handler = p2pd_pb2.StreamHandlerRequest(addr=address, proto=[protocol], balanced=False)
        await self._ask(Request(type=Request.STREAM_HANDLER, streamHandler=handler))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert isinstance(reader, DirectReader)
        if self._server is None:  # we are shutting down
            writer.transport.abort()
            return
        self._accepted = [other for other in self._accepted if not other.is_closing()] + [writer]
        self._tasks.spawn(self._start_stream(reader, writer))

    async def _start_stream(self, reader: DirectReader, writer: asyncio.StreamWriter) -> None:
        """Read from p2pd which peer has opened the stream, then pass the stream on."""
        info = p2pd_pb2.StreamInfo()
        try:
            async with asyncio.timeout(_HEADER_TIMEOUT_S):
                await read_pbmsg_safe(reader, info)
            peer = PeerId(PeerID(info.peer).to_base58())
            self._on_stream(info.proto, Libp2pStream(peer, reader, writer, self._traffic))
        except (TimeoutError, *_CONTROL_ERRORS):
            writer.transport.abort()
        except BaseException:
            writer.transport.abort()
            raise

    # ---- called by hivemind's DHT ----

    async def _add_protobuf_unary_handler(
        self, handle_name: str, handler: Callable[..., Awaitable[Any]], input_protobuf_type: Any, balanced: bool = False
    ) -> None:
        guarded = self._guard.wrap(handler)
        self._unary[handle_name] = guarded, input_protobuf_type
        await super()._add_protobuf_unary_handler(handle_name, guarded, input_protobuf_type, balanced)

    async def _call_unary_protobuf_handler(
        self, peer_id: PeerID, handle_name: str, input: Any, output_protobuf_type: Any
    ) -> Any:
        if self._client is None:
            raise P2PDaemonError("p2pd is not running")
        response = await super()._call_unary_protobuf_handler(peer_id, handle_name, input, output_protobuf_type)
        check_response(response, peer_id)
        return response


async def _exchange(request: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Any:
    await write_pbmsg(writer, request)
    response = p2pd_pb2.Response()
    await read_pbmsg_safe(reader, response)
    if response.type == p2pd_pb2.Response.ERROR:
        raise P2PDaemonError(response.error.msg)
    return response


def _short(error: BaseException) -> str:
    return ascii(str(error) or type(error).__name__)[1:-1][:200]
