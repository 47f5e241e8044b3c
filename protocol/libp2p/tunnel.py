"""Makes a TCP connection through two routers, and passes its bytes to and from p2pd.

Both peers connect to each other from p2pd's port, which p2pd shares (SO_REUSEPORT). Each router then takes the other
peer's SYN for an answer (a simultaneous open, RFC 5382). p2pd cannot use such a connection itself, because both ends would
act as TLS clients. So one peer lets its p2pd dial the tunnel, and the other connects the tunnel to its p2pd's port. The
bytes are encrypted between the two p2pd processes, like those of any other connection.
"""

import asyncio
import contextlib
import random
import socket
from collections.abc import Sequence

from protocol.deadlines import QUICK_REPLY_S
from protocol.libp2p.addresses import ip_and_port

_POLL_S = 0.01, 0.04
"""The range of the pauses. They are random, so that the two peers do not keep missing each other by the same time."""
_CHUNK_BYTES = 1 << 18

Origins = dict[tuple[str, int], str]
"""For each open tunnel: the local IP address and port at which p2pd sees the other peer, and that peer's real address."""


async def connect_to_any(paths: Sequence[str], *, listen: Sequence[str]) -> socket.socket | None:
    """The first connection to one of these IP addresses that comes about within QUICK_REPLY_S; None if there is none.

    Some routers answer an early SYN with a reset. So a failed attempt is repeated, until two SYNs cross on the way.

    Args:
        listen: of these addresses, the first one of the same IP version is the source.
    """
    routes = []
    for path in paths:
        own = next((address for address in listen if address[:5] == path[:5]), "")  # of the same IP version
        if (source := ip_and_port(own)) and (target := ip_and_port(path)):
            routes.append((source, target))
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + QUICK_REPLY_S
    attempts: dict[tuple[tuple[str, int], tuple[str, int]], socket.socket] = {}
    try:
        while routes and loop.time() < deadline_s:
            for route in routes:
                if route not in attempts:
                    with contextlib.suppress(OSError):  # no route, or these ports are in use
                        attempts[route] = _begin_connection(*route)
            await asyncio.sleep(random.uniform(*_POLL_S))
            for route in list(attempts):
                if _is_connected(attempts[route]):
                    return attempts.pop(route)
                if attempts[route].getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    attempts.pop(route).close()
        return None
    finally:
        for pending in attempts.values():
            pending.close()


def _begin_connection(source: tuple[str, int], target: tuple[str, int]) -> socket.socket:
    with contextlib.ExitStack() as on_error:
        made = on_error.enter_context(socket.socket(socket.AF_INET6 if ":" in target[0] else socket.AF_INET))
        made.setblocking(False)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        made.bind(source)
        with contextlib.suppress(BlockingIOError):
            made.connect(target)
        on_error.pop_all()
    return made


def _is_connected(candidate: socket.socket) -> bool:
    try:
        candidate.getpeername()
    except OSError:
        return False
    return True


async def pass_to_daemon(remote: socket.socket, *, listen: Sequence[str], origins: Origins) -> None:
    """Connect `remote` to the p2pd that listens at these addresses. Returns when either side has closed."""
    with remote, contextlib.suppress(OSError):
        own_ip = remote.getsockname()[0]
        places = sorted(filter(None, map(ip_and_port, listen)), key=lambda place: (":" in place[0]) != (":" in own_ip))
        for host, port in places[:1]:
            host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
            await _join(remote, await asyncio.open_connection(host, port), origins)


def open_entrance() -> tuple[socket.socket, str]:
    """A listening socket on this machine for `pass_from_daemon`, and the address at which p2pd can dial it."""
    entrance = socket.create_server(("127.0.0.1", 0))
    entrance.setblocking(False)
    return entrance, f"/ip4/127.0.0.1/tcp/{entrance.getsockname()[1]}"


async def pass_from_daemon(remote: socket.socket, entrance: socket.socket, *, origins: Origins) -> None:
    """Connect `remote` to the first connection at `entrance`. Returns when either side has closed."""
    with remote, contextlib.suppress(OSError):  # TimeoutError is an OSError
        with entrance:
            async with asyncio.timeout(2.0 * QUICK_REPLY_S):
                local, _ = await asyncio.get_running_loop().sock_accept(entrance)
        await _join(remote, await asyncio.open_connection(sock=local), origins)


async def _join(
    remote: socket.socket, local: tuple[asyncio.StreamReader, asyncio.StreamWriter], origins: Origins
) -> None:
    local_reader, local_writer = local
    with contextlib.ExitStack() as stack:
        stack.callback(local_writer.transport.abort)
        ip, port = remote.getpeername()[:2]
        seen_by_daemon = local_writer.get_extra_info("sockname")[:2]
        origins[seen_by_daemon] = f"/ip{6 if ':' in ip else 4}/{ip}/tcp/{port}"
        stack.callback(origins.pop, seen_by_daemon, None)
        remote.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        remote_reader, remote_writer = await asyncio.open_connection(sock=remote.dup())
        stack.callback(remote_writer.transport.abort)
        try:
            async with asyncio.TaskGroup() as directions:
                directions.create_task(_copy(remote_reader, local_writer))
                directions.create_task(_copy(local_reader, remote_writer))
        except* OSError, EOFError, RuntimeError:  # uvloop raises RuntimeError if a socket was closed meanwhile
            pass


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    while data := await source.read(_CHUNK_BYTES):
        target.write(data)
        await target.drain()
    raise EOFError
