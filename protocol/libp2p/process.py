"""The process of p2pd, the go-libp2p daemon that does our networking.

p2pd ends when this process ends (protocol/libp2p/launch.py). Its sockets are in a new private directory in /tmp. TMPDIR is only
the second choice: the path of a socket has a limit of about 100 bytes, and some file systems cannot hold sockets. If a program
that cleans /tmp deletes them, p2pd is started again in a new directory.
"""

import asyncio
import contextlib
import fcntl
import logging
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from protocol.deadlines import CONNECT_S
from protocol.errors import UserError
from protocol.libp2p.addresses import check_port_is_free, ip_and_port, is_loopback, is_public
from protocol.libp2p.hivemind import P2PD_PATH

logger = logging.getLogger(__name__)


MAX_MESSAGE_BYTES = 4 << 20
ROUTER_S = 12
"""p2pd needs up to ten seconds to let the router open a port. Until then this machine may have no public address."""
_STOP_TIMEOUT_S = 1.0
_USUAL_PARENT = "/tmp"
_MAX_PARENT_BYTES = 67  # on macOS, the whole path of a socket may have 103 bytes
_PREFIX = "llm-node-p2pd-"
_PID_FILE = "p2pd.pid"
_GO_SETTINGS = {"GOMEMLIMIT": "512MiB", "GOGC": "100"}
"""The heap stays below 512 MiB. A GOGC of 400 would save a third of the CPU time for bulk data, but the daemon then grows to
160 MB, which breaks a small `--memory`."""
_SMALL_GO_SETTINGS = {"GOMEMLIMIT": "64MiB", "GOGC": "25"}
_MAX_MEMORY_BYTES = 1 << 30
_SMALL_MAX_MEMORY_BYTES = 256 << 20
_POLL_S = 1.0
_MAPPING_LOG = b'"msg":"NAT Mapping: '
"""go-libp2p logs this whenever the router has opened or renewed a port. p2pd has no request that tells it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonConfig:
    """How p2pd is started.

    Args:
        listen: TCP multiaddresses to listen on; with port 0 the machine chooses the port.
        announce: addresses to tell other peers instead of the machine's own, for port forwarding.
        initial_peers: full addresses of peers through which this node joins the network. Some may be offline.
        cached_peers: those of `initial_peers` that came from records in an earlier session, and not from the user.
        relay_service: whether to relay from the start (see `Transport.offer_relay`). For the bootstrap node.
        port_mapping: whether to ask the router to forward our ports, with UPnP or NAT-PMP.
        saves_memory: whether to relay fewer connections and collect garbage more often, for a small server.
        public_relays: whether to meet peers through the public network (rendezvous.py); None for only if that is needed.
        link_relays: the public relays that the invitation link names.
        public_nodes_file: remembers public nodes for later sessions.
    """

    listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",)
    announce: Sequence[str] = ()
    initial_peers: Sequence[str] = ()
    cached_peers: Sequence[str] = ()
    relay_service: bool = False
    port_mapping: bool = True
    saves_memory: bool = False
    public_relays: bool | None = None
    link_relays: Sequence[str] = ()
    public_nodes_file: Path | None = None


class DaemonProcess:
    """At most one running p2pd, in its own directory. Without a `key_file`, it makes a temporary key."""

    control_socket: Path
    stream_socket: Path
    """`make_directory` sets both."""

    def __init__(self, key_file: Path | None, config: DaemonConfig) -> None:
        self.listen = list(config.listen)
        """Listen addresses for the next start. After the first start they contain the real ports instead of zeros."""
        self._key_file = key_file
        self._config = config
        self._cleanup = contextlib.ExitStack()
        self._child: asyncio.subprocess.Process | None = None
        self._drain: asyncio.Task[None] | None = None
        self._has_mapping = False

    def make_directory(self) -> None:
        """Create and lock a new directory. Remove the previous one, and those that crashed nodes have left.

        Raises:
            UserError: there is no place for it.
        """
        self.remove_directory()
        directory = _new_directory()
        self.control_socket = directory / "control.sock"
        self.stream_socket = directory / "streams.sock"
        self._pid_file = directory / _PID_FILE
        lock = os.open(directory, os.O_RDONLY)
        self._cleanup.callback(os.close, lock)
        self._cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        fcntl.flock(lock, fcntl.LOCK_EX)
        for other in directory.parent.glob(f"{_PREFIX}*"):
            _remove_if_abandoned(other)

    def remove_directory(self) -> None:
        """Undo `make_directory`. A second call does nothing."""
        self._cleanup.close()

    async def start(self) -> None:
        """Start p2pd after `make_directory`, and wait until it serves its control socket.

        Raises:
            UserError: a port is taken, an address is wrong, or p2pd does not start.
        """
        for address in self.listen:
            check_port_is_free(address)
        launcher = str(Path(__file__).with_name("launch.py"))
        go_settings = _SMALL_GO_SETTINGS if self._config.saves_memory else _GO_SETTINGS
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-I", "-S", launcher, str(os.getpid()), str(P2PD_PATH), *self._arguments()),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,  # so Ctrl-C does not end p2pd before this node has announced that it leaves
            env=os.environ | {"GOLOG_LOG_LEVEL": "error,nat=debug", "GOLOG_LOG_FMT": "json", **go_settings},
        )
        self._child = child
        with contextlib.suppress(OSError, psutil.Error):  # the file is only needed after a crash
            self._pid_file.write_text(f"{child.pid} {psutil.Process(child.pid).create_time()!r}")
        assert child.stdout is not None
        try:
            async with asyncio.timeout(CONNECT_S):
                await _wait_until_up(child.stdout)
        except TimeoutError:
            raise UserError(f"p2pd did not start within {CONNECT_S:g} s; close other programs and try again") from None
        self._drain = asyncio.get_running_loop().create_task(self._read_output(child.stdout))

    async def _read_output(self, output: asyncio.StreamReader) -> None:
        """Read and log p2pd's output. Otherwise the pipe would fill up and block p2pd."""
        self._has_mapping = False
        while text := await output.read(1 << 16):
            self._has_mapping |= _MAPPING_LOG in text
            logger.debug("p2pd: %s", text.decode(errors="replace").rstrip())

    def without_observed(self, addresses: Sequence[str]) -> list[str]:
        """p2pd's list of its addresses, without the public ones that it knows only from its peers.

        go-libp2p lists every address at which four peers see it, and does not test it (identify/obsaddr.go). Behind a
        router, that address accepts no connection.
        """
        if self._config.announce:
            return list(addresses)
        own = {entry.address for interface in psutil.net_if_addrs().values() for entry in interface}
        foreign = [address for address in addresses if (place := ip_and_port(address)) and place[0] not in own]
        if self._has_mapping and all(map(is_public, foreign)):  # a private one means that there is a second router
            return list(addresses)
        return [address for address in addresses if not (address in foreign and is_public(address))]

    def _arguments(self) -> list[str]:
        config = self._config
        options = {
            "listen": f"/unix{self.control_socket}",
            "id": self._key_file or "",
            "hostAddrs": ",".join(self.listen),
            "announceAddrs": ",".join(config.announce),
            "autoRelay": 0,  # see protocol/libp2p/reservations.py
            "relayDiscovery": 0,
            "relay": 1,
            "relayService": 0,  # see protocol/libp2p/relay.py
            "forceReachabilityPublic": 1,  # or p2pd would ask connected strangers to test its port
            "autonat": 0,  # it also turns on DCUtR, and both dial for strangers
            "natPortMap": int(config.port_mapping and not all(map(is_loopback, self.listen))),
            "connManager": 1,
            "connHi": 1280,  # by default, p2pd would close half of a relay's connections at 512
            "connLo": 1024,
            "connGrace": "10s",
            "dhtServer": 0,  # see protocol/libp2p/address_lookup.py
            "tls": 1,
            "noise": 0,
            "idleTimeout": "30s",
            "persistentConnMaxMsgSize": MAX_MESSAGE_BYTES,
        }
        return [f"-{name}={value}" for name, value in options.items() if value != ""]

    async def wait(self) -> None:
        """Return when p2pd has ended, or must be ended because its sockets are gone or it uses too much memory.

        p2pd has no limits of its own. It buffers any number of streams, and keeps what each new peer says about itself.
        """
        assert self._child is not None
        assert self._drain is not None
        child = self._child
        ended = self._drain  # it ends with p2pd's output
        while not ended.done():
            if not (self.control_socket.is_socket() and self.stream_socket.is_socket()):
                logger.warning("another program has deleted the sockets in %s", self.control_socket.parent)
                return
            with contextlib.suppress(psutil.Error):
                if (used_bytes := psutil.Process(child.pid).memory_info().rss) > self._max_memory_bytes():
                    logger.warning("p2pd uses %d MiB of memory; another machine may be flooding it", used_bytes >> 20)
                    return
            await asyncio.wait([ended], timeout=_POLL_S)

    def _max_memory_bytes(self) -> int:
        if self._config.saves_memory:
            return _SMALL_MAX_MEMORY_BYTES
        for_relaying_bytes = psutil.virtual_memory().total // 4 if self._config.relay_service else 0
        return max(_MAX_MEMORY_BYTES, for_relaying_bytes)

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


def _new_directory() -> Path:
    for parent in (_USUAL_PARENT, tempfile.gettempdir()):
        if len(os.fsencode(parent)) <= _MAX_PARENT_BYTES:
            with contextlib.suppress(OSError):
                return Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
    raise UserError("cannot keep sockets in /tmp; free some space there, or set TMPDIR to a folder with a short path")


def _remove_if_abandoned(directory: Path) -> None:
    """If the directory is this user's and is not locked, end its p2pd and remove it."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.fstat(lock).st_uid != os.geteuid() or not os.listdir(lock):  # an empty one is about to be locked
            return
        with contextlib.suppress(OSError, ValueError, psutil.Error):
            pid, started_at_s = (directory / _PID_FILE).read_text().split()
            stale = psutil.Process(int(pid))
            if stale.create_time() == float(started_at_s):  # otherwise another process has this pid now
                stale.kill()
        shutil.rmtree(directory)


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
