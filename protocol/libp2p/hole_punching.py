"""Replaces relayed connections by direct ones, also between two peers behind routers.

    caller                                     called peer
    PunchMessage with its addresses  ────────►
                                     ◄────────  PunchMessage with its addresses
    If one of them accepts a plain connection, the caller dials it. Otherwise:
    one byte  ───────────────────────────────►
    measures the round trip          ◄────────  one byte
    one byte, then waits half of it  ────────►
    connects to the peer                        connects to the caller

The two attempts meet and become one connection (protocol/libp2p/tunnel.py). p2pd does not dial a peer to which it is
connected, so the relayed connection has to be closed first. That is done only when the direct path is known to work, and no
stream is open. A peer learns its public address from its relays.

Why not libp2p's hole punching (DCUtR): p2pd starts it only after four hosts with different IP addresses have reported the
same public address, and many runs have only one public node.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Annotated

from pydantic import Field

from protocol.errors import LlmNodeError
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.identity import PeerId
from protocol.libp2p import tunnel
from protocol.libp2p.addresses import ip_and_port, is_relayed
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dial_back import answering
from protocol.libp2p.dial_policy import DialPolicy
from protocol.libp2p.retries import Retries
from protocol.libp2p.streams import Libp2pStream
from protocol.wire.messages import Message, read_message, write_message
from protocol.wire.slots import Member, Slots
from protocol.wire.transport import Stream

logger = logging.getLogger(__name__)

ORIGIN_PROTOCOL = "/llm-node/origin/1"
PUNCH_PROTOCOL = "/llm-node/punch/1"
MAX_PATHS = 6
_TIMEOUT_S = 30.0
_STEP_TIMEOUT_S = 5.0
_MAX_ATTEMPTS = 4
"""Peers that are tried at the same time."""
_MAX_TUNNELS = 128
_MAX_TUNNELS_PER_PEER = 2
"""Limits for the tunnels, which other peers can cause. They outlast their streams, so the limits of streams do not cover them."""

PathText = Annotated[str, Field(max_length=64)]


class OriginReply(Message):
    """The address that the caller's connection came from; empty if it is relayed."""

    path: PathText


class PunchMessage(Message):
    """The IP addresses and ports from which the sender connects, and at which it listens."""

    paths: Annotated[list[PathText], Field(max_length=MAX_PATHS)]


class HolePunching:
    """Both sides of the protocol.

    Args:
        relays: gives the nodes that are asked for our public address.
        member: gives the membership of a caller.
    """

    def __init__(
        self,
        daemon: Daemon,
        *,
        policy: DialPolicy,
        relays: Callable[[], list[PeerId]],
        member: Callable[[PeerId], Member | None],
    ) -> None:
        self.tunnels = BackgroundTasks()
        self._daemon = daemon
        self._policy = policy
        self._relays = relays
        self._member = member
        self._slots = Slots(per_peer=_MAX_TUNNELS_PER_PEER, in_total=_MAX_TUNNELS)
        self._retries = Retries(first_s=5.0, last_s=1800.0)
        self._calling: set[PeerId] = set()
        self._called_by: set[PeerId] = set()

    async def improve(self, relayed: list[PeerId]) -> None:
        """Try to connect directly to some of these peers. A peer with open streams is left for later."""
        due = [peer for peer in relayed if self._retries.is_due(peer) and not self._daemon.has_streams(peer)]
        await asyncio.gather(*map(self._attempt, due[:_MAX_ATTEMPTS]))

    async def serve(self, stream: Stream) -> None:
        """Tell the caller our addresses, and connect to it if it asks for that."""
        if stream.peer in self._calling and stream.peer > self._daemon.peer_id.to_base58():
            return  # both have called at the same time, and the call of the lower id goes on
        self._called_by.add(stream.peer)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                paths = self._permitted(await read_message(stream, PunchMessage))
                await write_message(stream, PunchMessage(paths=await self._own_paths()))
                await stream.read_exactly(1)
                await stream.write(b"\0")
                await stream.read_exactly(1)
                self.tunnels.spawn(self._accept_tunnel(stream.peer, paths))
        finally:
            self._called_by.discard(stream.peer)

    async def _accept_tunnel(self, peer: PeerId, paths: list[str]) -> None:
        member = self._member(peer)
        if not self._slots.take(peer, member):
            return
        try:
            if remote := await tunnel.connect_to_any(paths, listen=self._daemon.listen):
                await tunnel.pass_to_daemon(remote)
        finally:
            self._slots.release(peer, member)

    async def _attempt(self, peer: PeerId) -> None:
        self._retries.postpone(peer)
        self._calling.add(peer)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                path = await self._open_path(peer)
                if path is not None:
                    await self._change_over(peer, path)
        except (LlmNodeError, OSError) as error:
            logger.debug("no direct connection to %s: %s", peer, str(error) or "timeout")
        finally:
            self._calling.discard(peer)

    async def _change_over(self, peer: PeerId, path: str) -> None:
        """Replace the relayed connection, if its streams end soon."""
        async with asyncio.timeout(tunnel.TIMEOUT_S - 1.0):
            while self._daemon.has_streams(peer):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await self._daemon.disconnect(peer)
        await self._daemon.connect(peer, [path], timeout_s=_STEP_TIMEOUT_S)
        if peer not in await self._daemon.relayed_peers():
            self._retries.forget(peer)

    async def _open_path(self, peer: PeerId) -> str | None:
        """An address at which p2pd can now dial `peer`; None if there is none."""
        own = PunchMessage(paths=await self._own_paths())
        if peer in self._called_by:
            return None
        async with await self._daemon.open_stream(peer, PUNCH_PROTOCOL, timeout_s=_STEP_TIMEOUT_S) as stream:
            await write_message(stream, own)
            paths = self._permitted(await read_message(stream, PunchMessage))
            if tested := await answering(paths):
                return tested[0]
            await _agree_on_moment(stream)
        return await self._open_tunnel(peer, paths)

    async def _open_tunnel(self, peer: PeerId, paths: list[str]) -> str | None:
        """The address of a new tunnel to `peer`; None if none comes about."""
        member = self._member(peer)
        if not self._slots.take(peer, member):
            return None
        with contextlib.ExitStack() as without_tunnel:
            without_tunnel.callback(self._slots.release, peer, member)
            remote = await tunnel.connect_to_any(paths, listen=self._daemon.listen)
            if remote is None:
                return None
            without_tunnel.enter_context(remote)
            entrance, path = tunnel.open_entrance()
            clean_up = without_tunnel.pop_all()
        self.tunnels.spawn(tunnel.pass_from_daemon(remote, entrance)).add_done_callback(lambda _: clean_up.close())
        return path

    def _permitted(self, message: PunchMessage) -> list[str]:
        return [path for path in message.paths if ip_and_port(path) and self._policy.permitted(path)]

    async def _own_paths(self) -> list[str]:
        """Our addresses as the relays see them, then those of this machine."""
        seen = await asyncio.gather(*map(self._origin_at, self._relays()))
        own = [address.rpartition("/p2p/")[0] for address in await self._daemon.host_addresses()]
        return [path for path in dict.fromkeys([*seen, *own]) if ip_and_port(path)][:MAX_PATHS]

    async def _origin_at(self, relay: PeerId) -> str:
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with (
                asyncio.timeout(_STEP_TIMEOUT_S),
                await self._daemon.open_stream(relay, ORIGIN_PROTOCOL, timeout_s=_STEP_TIMEOUT_S) as stream,
            ):
                return (await read_message(stream, OriginReply)).path
        return ""


async def _agree_on_moment(stream: Stream) -> None:
    """Return when the other peer begins to connect. Some routers answer a SYN that comes too early with a reset."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    await stream.write(b"\0")
    await stream.read_exactly(1)
    round_trip_s = loop.time() - started_s
    await stream.write(b"\0")
    await asyncio.sleep(round_trip_s / 2)


async def serve_origin(stream: Stream) -> None:
    """Tell the caller which address its connection came from."""
    assert isinstance(stream, Libp2pStream)
    async with asyncio.timeout(_STEP_TIMEOUT_S):
        await write_message(stream, OriginReply(path="" if is_relayed(stream.origin) else stream.origin))
