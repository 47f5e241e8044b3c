"""Finds out whether another node accepts connections.

p2pd cannot do this, because it would use the connection that exists already. So this module opens a plain TCP connection, and
reads the greeting with which every libp2p host begins. It sends nothing.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from protocol.deadlines import PING_S

_GREETING = b"\x13/multistream/1.0.0\n"


async def accepts_connections(origin: str, ports: Sequence[int]) -> bool:
    """Whether a libp2p host answers at one of `ports`. Only the IP address that a call came from is dialled.

    Args:
        origin: the multiaddress that the peer's connection came from. If it is that of a relay, nothing is dialled.
    """
    match origin.split("/"):
        case ["", "ip4" | "ip6", ip, "tcp", _]:
            return any(await asyncio.gather(*(_greets(ip, port, timeout_s=PING_S) for port in set(ports))))
    return False


async def answering(paths: Sequence[str], *, timeout_s: float = PING_S) -> list[str]:
    """The `paths` at which a libp2p host answers. They must be well formed, without a peer id or a relay."""
    answers = await asyncio.gather(
        *(_greets(path.split("/")[2], int(path.split("/")[4]), timeout_s=timeout_s) for path in paths)
    )
    return [path for path, has_answered in zip(paths, answers, strict=True) if has_answered]


async def _greets(host: str, port: int, *, timeout_s: float) -> bool:
    with contextlib.suppress(OSError, EOFError, UnicodeError):  # TimeoutError is an OSError
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.closing(writer):
                return await reader.readexactly(len(_GREETING)) == _GREETING
    return False
