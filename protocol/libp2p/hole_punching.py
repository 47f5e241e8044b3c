"""Replaces relayed connections by direct ones, also between two peers behind routers.

    caller                                     called peer
    PunchMessage with its addresses  ────────►
                                     ◄────────  PunchMessage with its addresses
    If one of them accepts a plain connection, the caller dials it. Otherwise:
    one byte  ───────────────────────────────►
    measures the round trip          ◄────────  one byte
    one byte, then waits half of it  ────────►
    connects to the peer                        connects to the caller
                                     ◄────────  one byte: whether it is connected

The two attempts meet and become one connection (protocol/libp2p/tunnel.py). p2pd does not dial a peer to which it is
connected, so the relayed connection has to be closed first. That is done only when the direct path is known to work, and no
stream is open. A peer learns its public address from its relays. If it reaches them only through a tunnel, they cannot see
that address, and it uses the port of its last call through the public network (rendezvous.py).

Why not libp2p's hole punching (DCUtR): p2pd starts it only after four hosts with different IP addresses have reported the
same public address, and many runs have only one public node.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field

from protocol.deadlines import QUICK_REPLY_S, RECONNECT_S, SLOW_REPLY_S
from protocol.errors import LlmNodeError
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.identity import PeerId
from protocol.libp2p import tunnel
from protocol.libp2p.addresses import ip_and_port, is_public
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dial_back import answering
from protocol.libp2p.dial_policy import DialPolicy
from protocol.libp2p.public_network import observed_path
from protocol.libp2p.retries import Retries
from protocol.wire.messages import Message, read_message, write_message
from protocol.wire.slots import Member, Slots
from protocol.wire.transport import Stream

logger = logging.getLogger(__name__)

PUNCH_PROTOCOL = "/llm-node/punch/1"
MAX_PATHS = 6
_CONNECTED = b"\1"
_MAX_ATTEMPTS = 4
"""Peers that are tried at the same time."""
_MAX_TUNNELS = 128
_MAX_TUNNELS_PER_PEER = 2
"""Limits for the tunnels, which other peers can cause. They outlast their streams, so the limits of streams do not cover them."""

PathText = Annotated[str, Field(max_length=64)]


class PunchMessage(Message):
    """The IP addresses and ports from which the sender connects, and at which it listens."""

    paths: Annotated[list[PathText], Field(max_length=MAX_PATHS)]


@dataclass(frozen=True, slots=True, kw_only=True)
class MappedPort:
    """A local port at which no program listens, and the public address that the router gives its connections."""

    local: str
    public: str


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
        self.mapped_port: MappedPort | None = None
        """Holes are punched from here if no relay sees our public address."""
        self._origins: tunnel.Origins = {}
        self._daemon = daemon
        self._policy = policy
        self._relays = relays
        self._member = member
        self._slots = Slots(per_peer=_MAX_TUNNELS_PER_PEER, in_total=_MAX_TUNNELS)
        self._retries = Retries(first_s=RECONNECT_S, last_s=1800.0)
        self._calling: set[PeerId] = set()
        self._called_by: set[PeerId] = set()

    def real_origin(self, origin: str) -> str | None:
        """The address at the far end of the tunnel that p2pd sees as `origin`; None if that is no tunnel."""
        place = ip_and_port(origin)
        return None if place is None else self._origins.get(place)

    async def improve(self, relayed: list[PeerId]) -> None:
        """Try to connect directly to some of these peers. A peer with open streams is left for later."""
        due = [peer for peer in relayed if self._retries.is_due(peer) and not self._daemon.has_streams(peer)]
        await asyncio.gather(*map(self._attempt, due[:_MAX_ATTEMPTS]))

    async def serve(self, stream: Stream) -> None:
        """Tell the caller our addresses, and connect to it if it asks for that."""
        if stream.peer in self._calling and stream.peer > self._daemon.own_id:
            return  # both have called at the same time, and the call of the lower id goes on
        self._called_by.add(stream.peer)
        try:
            async with asyncio.timeout(SLOW_REPLY_S):
                paths = (await read_message(stream, PunchMessage)).paths
                own, listen = await self._own_end()
                await write_message(stream, own)
                await self.answer(stream, paths, member=self._member(stream.peer), listen=listen)
        finally:
            self._called_by.discard(stream.peer)

    async def punch(self, stream: Stream, peer: PeerId, paths: list[str], *, listen: list[str]) -> str | None:
        """Punch a hole to `paths` while the other end of `stream` runs `answer`.

        Args:
            listen: the local addresses to connect from.

        Returns:
            The address at which p2pd can dial `peer` through the new tunnel; None if none comes about.
        """
        with contextlib.ExitStack() as without_tunnel:
            if not self._take_slot(peer, self._member(peer), without_tunnel):
                return None
            await _agree_on_moment(stream)
            if remote := await tunnel.connect_to_any(self._permitted(paths), listen=listen):
                without_tunnel.enter_context(remote)
            # Another program may have accepted our connection, if the peer's router let it in too early.
            if await stream.read_exactly(1) != _CONNECTED or remote is None:
                return None
            entrance, path = tunnel.open_entrance()
            self._keep(tunnel.pass_from_daemon(remote, entrance, origins=self._origins), without_tunnel)
        return path

    async def answer(self, stream: Stream, paths: list[str], *, member: Member | None, listen: list[str]) -> bool:
        """The other side of `punch`; returns whether there is a tunnel now. It counts towards the limit of `member`."""
        await stream.read_exactly(1)
        await stream.write(b"\0")
        await stream.read_exactly(1)
        with contextlib.ExitStack() as without_tunnel:
            remote = None
            if self._take_slot(stream.peer, member, without_tunnel):
                remote = await tunnel.connect_to_any(self._permitted(paths), listen=listen)
            if remote is not None:
                self._keep(
                    tunnel.pass_to_daemon(remote, listen=self._daemon.listen, origins=self._origins), without_tunnel
                )
        await stream.write(b"\0" if remote is None else _CONNECTED)
        return remote is not None

    def _take_slot(self, peer: PeerId, member: Member | None, clean_up: contextlib.ExitStack) -> bool:
        if has_slot := self._slots.take(peer, member):
            clean_up.callback(self._slots.release, peer, member)
        return has_slot

    def _keep(self, passing: Coroutine[Any, Any, None], clean_up: contextlib.ExitStack) -> None:
        """Run a tunnel in the background, and put off `clean_up` until it ends."""
        later = clean_up.pop_all()
        self.tunnels.spawn(passing).add_done_callback(lambda _: later.close())

    async def _attempt(self, peer: PeerId) -> None:
        self._retries.postpone(peer)
        self._calling.add(peer)
        try:
            async with asyncio.timeout(SLOW_REPLY_S):
                path = await self._open_path(peer)
                if path is not None:
                    await self._change_over(peer, path)
        except (LlmNodeError, OSError) as error:
            logger.debug("no direct connection to %s: %s", peer, str(error) or "timeout")
        finally:
            self._calling.discard(peer)

    async def _change_over(self, peer: PeerId, path: str) -> None:
        """Replace the relayed connection, if its streams end soon."""
        async with asyncio.timeout(QUICK_REPLY_S - 1.0):  # must end before the time limit in tunnel.py
            while self._daemon.has_streams(peer):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await self._daemon.disconnect(peer)
        await self._daemon.connect(peer, [path], timeout_s=QUICK_REPLY_S)
        if peer not in await self._daemon.relayed_peers():
            self._retries.forget(peer)

    async def _open_path(self, peer: PeerId) -> str | None:
        """An address at which p2pd can now dial `peer`; None if there is none."""
        own, listen = await self._own_end()
        if peer in self._called_by:
            return None
        async with await self._daemon.open_stream(peer, PUNCH_PROTOCOL, timeout_s=QUICK_REPLY_S) as stream:
            await write_message(stream, own)
            paths = (await read_message(stream, PunchMessage)).paths
            if tested := await answering(self._permitted(paths)):
                return tested[0]
            return await self.punch(stream, peer, paths, listen=listen)

    def _permitted(self, paths: list[str]) -> list[str]:
        return [path for path in paths if ip_and_port(path) and self._policy.permitted(path)]

    async def _own_end(self) -> tuple[PunchMessage, list[str]]:
        """Our addresses as the relays see them, then those of this machine; and the local addresses to punch from."""
        seen = await asyncio.gather(*(observed_path(self._daemon, relay) for relay in self._relays()))
        listen = self._daemon.listen
        if self.mapped_port is not None and not any(map(is_public, filter(None, seen))):
            seen = [self.mapped_port.public]
            listen = [self.mapped_port.local, *listen]
        own = [address.rpartition("/p2p/")[0] for address in await self._daemon.host_addresses()]
        paths = [path for path in dict.fromkeys([*seen, *own]) if ip_and_port(path)]
        return PunchMessage(paths=paths[:MAX_PATHS]), listen


async def _agree_on_moment(stream: Stream) -> None:
    """Return when the other peer begins to connect. Some routers answer a SYN that comes too early with a reset."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    await stream.write(b"\0")
    await stream.read_exactly(1)
    round_trip_s = loop.time() - started_s
    await stream.write(b"\0")
    await asyncio.sleep(round_trip_s / 2)
