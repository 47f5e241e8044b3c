"""Replaces relayed connections by direct ones, also between two peers behind routers.

    caller                                     called peer
    PunchMessage with its addresses  ────────►
                                     ◄────────  PunchMessage with its addresses
                                     ◄────────  one byte: whether the caller accepts a plain connection
    If one of the two does, the other one dials it. Otherwise:
    one byte  ───────────────────────────────►
    measures the round trip          ◄────────  one byte
    one byte, then waits half of it  ────────►
    connects to the peer                        connects to the caller
                                     ◄────────  one byte: whether it is connected

The two attempts meet and become one connection (protocol/libp2p/tunnel.py). p2pd does not dial a peer to which it is
connected, so the relayed connection has to be closed first. That is done only when the direct path is known to work, and no
stream is open. A peer learns its public address from its relays. If it reaches them only through a tunnel, they cannot see
that address, and it uses the port of its last call through the public network (rendezvous.py).

In a large swarm, most partners are new. So the first stream to a peer waits briefly for the direct connection, and idle
tunnels make room for new ones.

Why not libp2p's hole punching (DCUtR): p2pd starts it only after four hosts with different IP addresses have reported the
same public address, and many runs have only one public node.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field

from protocol.deadlines import PING_S, QUICK_REPLY_S, RECONNECT_S, REPLY_S, SLOW_REPLY_S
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
"""Peers that are tried at the same time, unless a stream waits for them."""
_MAX_TUNNELS_PER_PEER = 2
_MIN_IDLE_S = REPLY_S
"""A tunnel is kept for at least this long after its last use, because p2pd may still be sending."""
_MAX_WAIT_S = PING_S
"""New streams wait this long for the first attempt with a peer. They wait again while any attempt replaces the connection,
because that would cut them."""
_QUICK_PROBE_S = 0.5
"""For the test of a plain connection while streams may wait. Most routers never answer it. Later attempts allow PING_S."""
_POLL_S = 0.1
_MAX_CHANGES = 3

PathText = Annotated[str, Field(max_length=64)]


class PunchMessage(Message):
    """The IP addresses and ports from which the sender connects, and at which it listens."""

    paths: Annotated[list[PathText], Field(max_length=MAX_PATHS)]


@dataclass(frozen=True, slots=True, kw_only=True)
class MappedPort:
    """A local port at which no program listens, and the public address that the router gives its connections."""

    local: str
    public: str


@dataclass(frozen=True, slots=True, kw_only=True)
class _Tunnel:
    peer: PeerId
    is_public: bool


class HolePunching:
    """Both sides of the protocol.

    Args:
        relays: gives the nodes that are asked for our public address.
        member: gives the membership of a caller.
        max_tunnels: tunnels outlast their streams, so the limits of streams do not cover them.
    """

    def __init__(
        self,
        daemon: Daemon,
        *,
        policy: DialPolicy,
        relays: Callable[[], list[PeerId]],
        member: Callable[[PeerId], Member | None],
        max_tunnels: int,
    ) -> None:
        self.tasks = BackgroundTasks()
        self.mapped_port: MappedPort | None = None
        """Holes are punched from here if no relay sees our public address."""
        self._origins: tunnel.Origins = {}
        self._daemon = daemon
        self._policy = policy
        self._relays = relays
        self._member = member
        self.slots = Slots(per_peer=_MAX_TUNNELS_PER_PEER, in_total=max_tunnels)
        self._tunnels: dict[asyncio.Task[None], _Tunnel] = {}
        self._awaited_until_s: dict[PeerId, float] = {}
        self._retries = Retries(first_s=RECONNECT_S, last_s=1800.0)
        self._calling: set[PeerId] = set()
        self._called_by: set[PeerId] = set()

    def real_origin(self, origin: str) -> str | None:
        """The address at the far end of the tunnel that p2pd sees as `origin`; None if that is no tunnel."""
        place = ip_and_port(origin)
        return None if place is None else self._origins.get(place)

    def improve(self, connected: Mapping[PeerId, bool]) -> None:
        """Begin attempts with some relayed peers. A peer with open streams is left for later.

        Args:
            connected: whether each peer's connection is direct.
        """
        self._awaited_until_s = {peer: end_s for peer, end_s in self._awaited_until_s.items() if self._is_awaited(peer)}
        for peer, is_direct in connected.items():
            if is_direct:
                self._retries.forget(peer)
            elif (
                len(self._calling) < _MAX_ATTEMPTS and self._retries.is_due(peer) and not self._daemon.has_streams(peer)
            ):
                self._begin_attempt(peer)

    async def wait_until_direct(self, peer: PeerId, *, deadline_s: float) -> None:
        """Wait for the first attempt with a relayed peer, at most until this loop time.

        Call this before a stream is opened, because a stream cannot move to another connection.
        """
        loop = asyncio.get_running_loop()
        if not self._retries.has_failed(peer):
            self._begin_attempt(peer)
        while self._is_awaited(peer) and loop.time() < deadline_s:
            if await self._daemon.is_direct(peer):
                self._retries.forget(peer)
                return
            await asyncio.sleep(_POLL_S)

    async def serve(self, stream: Stream) -> None:
        """Tell the caller our addresses, and connect to it if it asks for that."""
        if stream.peer in self._calling and stream.peer > self._daemon.own_id:
            return  # both have called at the same time, and the call of the lower id goes on
        if stream.peer not in self._calling:
            self._note_attempt(stream.peer)
        self._called_by.add(stream.peer)
        try:
            async with asyncio.timeout(SLOW_REPLY_S):
                paths = (await read_message(stream, PunchMessage)).paths
                own, listen = await self._own_end()
                await write_message(stream, own)
                if tested := await self._probe(stream.peer, paths):
                    await stream.write(_CONNECTED)
                    await stream.read_exactly(1)  # the caller closes the stream instead if it dials us
                    await stream.close()
                    await self._change_over(stream.peer, tested[0])
                else:
                    await stream.write(b"\0")
                    if await self.answer(stream, stream.peer, paths, member=self._member(stream.peer), listen=listen):
                        self._delay_streams(stream.peer)
        finally:
            self._called_by.discard(stream.peer)

    async def punch(self, stream: Stream, peer: PeerId, paths: list[str], *, listen: list[str]) -> str | None:
        """Punch a hole to `paths` while the other end of `stream` runs `answer`.

        Args:
            listen: the local addresses to connect from.

        Returns:
            The address at which p2pd can dial `peer` through the new tunnel; None if none comes about.
        """
        member = self._member(peer)
        with contextlib.ExitStack() as without_tunnel:
            if not await self._take_slot(peer, member, without_tunnel):
                return None
            await _agree_on_moment(stream)
            if remote := await tunnel.connect_to_any(self._permitted(paths), listen=listen):
                without_tunnel.enter_context(remote)
            # Another program may have accepted our connection, if the peer's router let it in too early.
            if await stream.read_exactly(1) != _CONNECTED or remote is None:
                return None
            entrance, path = tunnel.open_entrance()
            without_tunnel.enter_context(entrance)
            passing = tunnel.pass_from_daemon(remote, entrance, origins=self._origins)
            self._keep(passing, _Tunnel(peer=peer, is_public=_is_public_member(member)), without_tunnel)
        return path

    async def answer(
        self, stream: Stream, peer: PeerId, paths: list[str], *, member: Member | None, listen: list[str]
    ) -> bool:
        """The other side of `punch`; returns whether there is a tunnel now. It counts towards the limit of `member`.

        Args:
            peer: the node that will use the tunnel. The stream may come from its temporary key.
        """
        await stream.read_exactly(1)
        await stream.write(b"\0")
        await stream.read_exactly(1)
        with contextlib.ExitStack() as without_tunnel:
            remote = None
            if await self._take_slot(stream.peer, member, without_tunnel):
                remote = await tunnel.connect_to_any(self._permitted(paths), listen=listen)
            if remote is not None:
                without_tunnel.enter_context(remote)
                passing = tunnel.pass_to_daemon(remote, listen=self._daemon.listen, origins=self._origins)
                self._keep(passing, _Tunnel(peer=peer, is_public=_is_public_member(member)), without_tunnel)
        await stream.write(b"\0" if remote is None else _CONNECTED)
        return remote is not None

    async def _take_slot(self, peer: PeerId, member: Member | None, clean_up: contextlib.ExitStack) -> bool:
        while not self.slots.take(peer, member):
            if self.slots.is_at_peer_limit(peer) or not await self._close_idle_tunnel(
                only_public=_is_public_member(member)
            ):
                return False
        clean_up.callback(self.slots.release, peer, member)
        return True

    async def _close_idle_tunnel(self, *, only_public: bool) -> bool:
        """Close the tunnel that has been idle longest; returns whether there was one."""
        peers = {task: kept.peer for task, kept in self._tunnels.items() if kept.is_public or not only_public}
        idle_s = self._daemon.idle_times_s(peers.values())
        oldest = max(peers, key=lambda task: idle_s[peers[task]], default=None)
        if oldest is None or idle_s[peers[oldest]] < _MIN_IDLE_S:
            return False
        oldest.cancel()
        await asyncio.wait([oldest])
        return True

    def _keep(self, passing: Coroutine[Any, Any, None], kept: _Tunnel, clean_up: contextlib.ExitStack) -> None:
        """Run a tunnel in the background, and put off `clean_up` until it ends."""
        task = self.tasks.spawn(passing)
        self._tunnels[task] = kept
        self._daemon.note_use(kept.peer)
        later = clean_up.pop_all()
        later.callback(self._tunnels.pop, task)
        task.add_done_callback(lambda _: later.close())

    def _is_awaited(self, peer: PeerId) -> bool:
        return asyncio.get_running_loop().time() < self._awaited_until_s.get(peer, 0.0)

    def _delay_streams(self, peer: PeerId) -> None:
        self._awaited_until_s[peer] = asyncio.get_running_loop().time() + _MAX_WAIT_S

    def _note_attempt(self, peer: PeerId) -> None:
        """An attempt by either peer counts as failed until the direct connection is seen."""
        if not self._retries.has_failed(peer):
            self._delay_streams(peer)
        self._retries.postpone(peer)

    def _begin_attempt(self, peer: PeerId) -> None:
        if peer not in self._calling and peer not in self._called_by:
            self._note_attempt(peer)
            self._calling.add(peer)
            self.tasks.spawn(self._attempt(peer))

    async def _attempt(self, peer: PeerId) -> None:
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
        """Replace the relayed connection, if its streams end soon.

        Either peer may dial the relay again right after it is closed. Then p2pd ignores `path`, so this is repeated.
        """
        self._delay_streams(peer)
        deadline_s = asyncio.get_running_loop().time() + QUICK_REPLY_S - 1.0  # before the time limit in tunnel.py
        for _ in range(_MAX_CHANGES):
            async with asyncio.timeout_at(deadline_s):
                while self._daemon.has_streams(peer):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
            await self._daemon.disconnect(peer)
            await self._daemon.connect(peer, [path], timeout_s=QUICK_REPLY_S)
            if await self._daemon.is_direct(peer):
                return

    async def _open_path(self, peer: PeerId) -> str | None:
        """An address at which p2pd can now dial `peer`; None if there is none, or if that peer dials."""
        own, listen = await self._own_end()
        if peer in self._called_by:
            return None
        async with await self._daemon.open_stream(peer, PUNCH_PROTOCOL, timeout_s=QUICK_REPLY_S) as stream:
            await write_message(stream, own)
            paths = (await read_message(stream, PunchMessage)).paths
            if tested := await self._probe(peer, paths):
                return tested[0]
            if await stream.read_exactly(1) == _CONNECTED:
                await stream.write(b"\0")
                return None
            return await self.punch(stream, peer, paths, listen=listen)

    async def _probe(self, peer: PeerId, paths: list[str]) -> list[str]:
        """The peer's paths that accept a plain connection."""
        return await answering(self._permitted(paths), timeout_s=_QUICK_PROBE_S if self._is_awaited(peer) else PING_S)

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


def _is_public_member(member: Member | None) -> bool:
    return member is not None and not member.is_trusted


async def _agree_on_moment(stream: Stream) -> None:
    """Return when the other peer begins to connect. Some routers answer a SYN that comes too early with a reset."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    await stream.write(b"\0")
    await stream.read_exactly(1)
    round_trip_s = loop.time() - started_s
    await stream.write(b"\0")
    await asyncio.sleep(round_trip_s / 2)
