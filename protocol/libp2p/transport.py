"""The real network: libp2p streams and a DHT, through hivemind's go-libp2p daemon (p2pd).

Each `Libp2pTransport` has its own p2pd process and exchanges the bytes of each stream with it through a Unix socket.
The streams are plain libp2p streams, so any libp2p implementation can open them. Peers are reached at the addresses in
their signed records, at the addresses given at the start, or at those that other members know (address_lookup.py). A peer that
cannot be dialled is reached through its relays (reservations.py), and then directly if possible (hole_punching.py).
If the run has no relay, the two meet through public ones (rendezvous.py).

The transport regularly dials known peers that are missing in its routing table. So it stays connected after p2pd was
restarted, and finds the other peers again after a split network has healed.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from itertools import islice
from typing import Any, Self
from weakref import WeakValueDictionary

from protocol.deadlines import CONNECT_S, QUICK_REPLY_S, RECONNECT_S, RETRY_LATER_S
from protocol.errors import PeerUnreachableError, TransportError, UserError
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import Identity, PeerId, is_peer_id
from protocol.libp2p.address_lookup import ADDRESSES_PROTOCOL, ask_for_addresses, serve_addresses
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_loopback, is_public, is_relayed, on_this_machine, split_address
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dht import Libp2pDht
from protocol.libp2p.dial_back import accepts_connections
from protocol.libp2p.dial_policy import DialPolicy
from protocol.libp2p.hole_punching import PUNCH_PROTOCOL, HolePunching
from protocol.libp2p.launch import allow_many_files
from protocol.libp2p.process import DaemonConfig, DaemonProcess
from protocol.libp2p.relay import HOP, Relay, can_relay_to
from protocol.libp2p.rendezvous import Rendezvous
from protocol.libp2p.reservations import Reservations
from protocol.libp2p.streams import Libp2pStream
from protocol.wire.transport import (
    MAX_STREAMS,
    Gatekeeper,
    Handler,
    Incoming,
    Reach,
    Stream,
    Traffic,
    Transport,
    Validator,
    Way,
    check_clock_difference,
    time_limit,
)

logger = logging.getLogger(__name__)

_LONELY_UPKEEP_INTERVAL_S = 1.0
"""The interval while the routing table is empty."""
_RELAYS_INTERVAL_S = 1.0
"""How often the reservations and the relayed connections are checked."""
_ENOUGH_NEIGHBOURS = 20
"""A node with this many in its routing table rarely dials further ones, or a crowd would connect all its pairs."""
_NUM_RECONNECTS = 4
"""Maximum number of known peers that are dialled in each interval, besides the initial peers."""
_MAX_RELAYED_IN_LITTLE_MEMORY = 64
_MAX_TUNNELS = 256
_MAX_TRUSTED_TUNNELS = 1024
"""A whole crowd calls its few trusted nodes regularly, as backups of the DHT. They may be behind routers too."""
_MAX_RELAYED_IDLE_S = 100.0
"""A relayed connection is then closed. Otherwise the relays would hold one for each pair that has ever met."""
_HEAD_START_S = 2.0
"""A public peer's other addresses are dialled for this long before its trusted relays."""
_MAX_ADDRESSES_PER_PEER = 8
_NUM_ASKED = 3
"""Nodes that are asked for the addresses of a peer."""
_MAX_LOOKUPS = 4
"""Requests for addresses to one node at the same time. More would use up the streams that it allows us."""
_LOOKUP_DELAY_S = 1.0
"""Known addresses are dialled for this long before other nodes are asked."""


class Libp2pTransport(Transport):
    """A peer of the real network.

    Args:
        identity: this peer's key. It must be stored in a file, because p2pd reads it, too.
        validator: checks DHT records; None accepts all.
        report: tells the owner that public relays are used, and that a peer has failed to connect.

    Raises:
        UserError: an address is malformed.
    """

    dht: Libp2pDht

    def __init__(
        self,
        *,
        identity: Identity,
        config: DaemonConfig,
        validator: Validator | None,
        report: Callable[[str], None] = logger.info,
    ) -> None:
        assert identity.path is not None, "p2pd reads the key from its file"
        self.peer_id = identity.peer_id
        self.traffic = Traffic()
        self.incoming = Incoming(self.traffic)
        self._known = BoundedTable[PeerId, list[str]](priority_of=lambda peer, _: self.incoming.priority(peer))
        """Addresses from the records of peers, without the peer id. The peers dialled or updated last are at the
        end."""
        self._relay_server: dict[PeerId, list[str]] = {}
        """The relay server's addresses are not in `_known`, because it is not part of the DHT."""
        self._initial: dict[PeerId, list[str]] = {}
        for address in config.initial_peers:
            path, peer = split_address(address)
            if peer != self.peer_id:
                self._initial.setdefault(peer, []).append(path)
        self._dial_policy = DialPolicy(config)
        self.permits_web = self._dial_policy.permits_web
        self._process = DaemonProcess(identity.path, config)
        self.daemon = Daemon(
            self._process,
            traffic=self.traffic,
            on_stream=self._accept,
            on_respawn=self._reconnect,
            before_call=self._connect_for_call,
        )
        max_relayed = _MAX_RELAYED_IN_LITTLE_MEMORY if config.saves_memory else 16384 if config.relay_service else 512
        self._relay_service = Incoming(self.traffic, per_peer=256, in_total=max_relayed + MAX_STREAMS)
        """Connections that this node relays, and requests for reservations. Each pair of peers behind routers needs a
        connection for long, so the limits are higher. But each can take 0.5 MB of memory."""
        self._relay = Relay(self.daemon, self._relay_service, max_connections=max_relayed)
        self._relay_service.handlers[HOP] = self._relay.serve
        self.offer_relay(config.relay_service)
        self._reservations = Reservations(self.daemon, self._paths)
        self._hole_punching = HolePunching(
            self.daemon,
            policy=self._dial_policy,
            relays=lambda: self._reservations.relays,
            member=self.incoming.member,
            max_tunnels=_MAX_TUNNELS,
        )
        self._connected: dict[PeerId, bool] = {}
        """The last result of `Daemon.connected_peers`."""
        self.incoming.handlers[PUNCH_PROTOCOL] = self._hole_punching.serve
        self.rendezvous = Rendezvous(
            self.daemon,
            key_file=identity.path,
            config=config,
            policy=self._dial_policy,
            punching=self._hole_punching,
            incoming=self.incoming,
            traffic=self.traffic,
            addresses=self.addresses,
            report=report,
        )
        self.dht = Libp2pDht(self.daemon, peer_id=self.peer_id, validator=validator, connect=self._connect_for_call)
        self.incoming.handlers[ADDRESSES_PROTOCOL] = partial(serve_addresses, addresses_of=self._addresses_of)
        self._lookups = WeakValueDictionary[tuple[PeerId, bool], asyncio.Semaphore]()
        self._tasks = BackgroundTasks()
        self._reconnected_at_s = -math.inf
        self._registrations = BackgroundTasks()
        self._is_running = False

    async def addresses(self) -> list[str]:
        await self._ready()
        addresses = await self.daemon.host_addresses()
        self._dial_policy.set_own(addresses)
        paths = [*self._reservations.paths, *[PUBLIC_RELAYS] * self.rendezvous.is_listening]
        relayed = [f"{path}/p2p/{self.peer_id}" for path in paths]
        return [*addresses[: _MAX_ADDRESSES_PER_PEER - len(relayed)], *relayed]

    def local_addresses(self) -> list[str]:
        return on_this_machine(self.daemon.listen, self.peer_id)

    def use_relays(
        self, groups: Sequence[Sequence[PeerId]], *, server: Sequence[str] = (), preferred: Sequence[PeerId] = ()
    ) -> None:
        if all(map(is_loopback, self.daemon.listen)):  # peers on one machine need no relay
            return
        self._relay_server = {}
        for address in server:
            with contextlib.suppress(UserError):
                _, relay = split_address(address)
                for allowed in self._dial_policy.permitted(address):
                    self._relay_server.setdefault(relay, []).append(allowed.removesuffix(f"/p2p/{relay}"))
        self._reservations.groups = [list(self._relay_server), *groups]
        self._reservations.preferred = preferred

    async def wait_for_relay(self, relay: PeerId, *, timeout_s: float) -> None:
        await self._reservations.changes.until(lambda: relay in self._reservations.relays, timeout_s=timeout_s)

    async def use_public_relays(self, is_needed: bool) -> None:
        await self.rendezvous.set_needed(is_needed)

    async def public_relays(self) -> list[str]:
        return await self.rendezvous.relays()

    async def way(self) -> Way | None:
        if not self.rendezvous.is_listening:
            if all(map(is_loopback, self.daemon.listen)):
                return "local"
            if not self.rendezvous.needs_way_in(await self.daemon.host_addresses()):
                return "direct"
        if any(map(is_public, self._reservations.paths)):
            return "relay"
        return "none" if self.rendezvous.obstacle else self.rendezvous.way

    def offer_relay(self, is_on: bool) -> None:
        self._relay.is_on = is_on

    def guard(self, gate: Gatekeeper) -> None:
        super().guard(gate)
        self._relay_service.gate = self.daemon.call_guard.gate = gate

    async def join_dht(self) -> None:
        if self.incoming.gate is not None and self.incoming.gate.is_trusted:
            self._hole_punching.slots.in_total = _MAX_TRUSTED_TUNNELS
        await self._ready()
        await self._reconnect()

    def handle(self, protocol: str, handler: Handler, *, is_open: bool = False) -> None:
        super().handle(protocol, handler, is_open=is_open)
        if self._is_running:
            self._registrations.spawn(self.daemon.serve(protocol))

    async def dial(self, address: str) -> PeerId:
        """Like `connect`, but without comparing the clocks and entering the DHT."""
        path, peer = split_address(address)
        if peer == self.peer_id:
            raise PeerUnreachableError(f"{address} is this peer's own address")
        try:
            async with asyncio.timeout(None if path == PUBLIC_RELAYS else CONNECT_S):  # a call has its own limit
                await self._ready()
                await self._connect(peer, [path], timeout_s=CONNECT_S)
        except TimeoutError:
            raise PeerUnreachableError(f"{peer} does not answer at {path}") from None
        self._dial_policy.add_given(address)
        await self.learn(peer, [address])
        return peer

    async def connect(self, address: str) -> PeerId:
        peer = await self.dial(address)
        check_clock_difference(await self.dht.clock_difference_s(peer) or 0.0, address=address)
        await self.dht.join(peer)
        return peer

    async def open_directly(self, peer: PeerId, protocol: str, *, timeout_s: float) -> Stream:
        if peer == self.peer_id:
            raise PeerUnreachableError("a peer cannot open a stream to itself")
        halfway_s = asyncio.get_running_loop().time() + timeout_s / 2
        async with time_limit(timeout_s, f"no stream to {peer} within {timeout_s:g} s"):
            await self._ready()
            if await self.daemon.is_direct(peer):
                self.rendezvous.note_connection(peer)
            else:
                await self._find(peer, timeout_s)
                gate = self.incoming.gate
                if not await self.daemon.is_direct(peer) and (gate is None or await gate.identify(peer)):
                    await self._hole_punching.wait_until_direct(peer, deadline_s=halfway_s)
                    await self._find(peer, timeout_s)  # an attempt may have closed the relayed connection
            return await self.daemon.open_stream(peer, protocol, timeout_s=timeout_s)

    async def open_if_connected(self, peer: PeerId, protocol: str) -> Stream:
        if not await self.daemon.is_connected(peer):
            raise PeerUnreachableError(f"{peer} is no longer connected")
        return await self.daemon.open_stream(peer, protocol, timeout_s=CONNECT_S)

    async def dial_back(self, stream: Stream, ports: list[int]) -> Reach:
        assert isinstance(stream, Libp2pStream)
        if is_relayed(stream.origin):
            return "unknown"
        beyond_tunnel = self._hole_punching.real_origin(stream.origin)
        if await accepts_connections(beyond_tunnel or stream.origin, ports):
            return "direct"
        if beyond_tunnel:
            return "hole"
        return "relay" if self._relay.is_on and await can_relay_to(self.daemon, stream.peer) else "none"

    def _permitted(self, peer: PeerId, addresses: list[str]) -> dict[str, str]:
        """The addresses from another node that belong to `peer` and may be dialled, each with its path."""
        paths: dict[str, str] = {}
        for address in addresses[:_MAX_ADDRESSES_PER_PEER]:
            try:
                _, named = split_address(address)
            except UserError:
                continue
            if named == peer != self.peer_id:
                paths |= {
                    allowed: allowed.removesuffix(f"/p2p/{peer}") for allowed in self._dial_policy.permitted(address)
                }
        return paths

    async def learn(self, peer: PeerId, addresses: list[str]) -> list[str]:
        if paths := self._permitted(peer, addresses):
            self._known[peer] = list(paths.values())
        return list(paths)

    async def __aenter__(self) -> Self:
        allow_many_files()  # each tunnel needs three, and each relayed connection two
        try:
            await self.daemon.start()
            await self.dht.start()
            for protocol in [HOP, *self.incoming.handlers]:
                await self.daemon.serve(protocol)
            self._is_running = True
            if self._initial:
                await self._reconnect()
        except BaseException:
            await self.__aexit__()
            raise
        self._tasks.spawn(self._upkeep())
        self._tasks.spawn(self.rendezvous.run())
        self._tasks.spawn(self._repeat(self._reservations.update))
        self._tasks.spawn(self._repeat(self._leave_relays))
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        try:
            await self.dht.finish_stores()
        finally:
            await self._shut_down()

    async def _shut_down(self) -> None:
        self._is_running = False
        await self.dht.close()
        for tasks in (self._tasks, self._registrations, self.incoming.tasks, self._relay_service.tasks):
            await tasks.end()
        await self.rendezvous.tasks.end()
        await self._hole_punching.tasks.end()
        await self.daemon.shutdown()
        for _ in range(10):  # hivemind's tasks fail without p2pd; let the event loop run until they have ended
            await asyncio.sleep(0)

    def _accept(self, protocol: str, stream: Stream) -> None:
        (self._relay_service if protocol == HOP else self.incoming).accept(protocol, stream)

    async def _ready(self) -> None:
        if self._registrations:
            await asyncio.wait(self._registrations)
        await self.daemon.ready.wait()

    def _paths(self, peer: PeerId) -> list[str]:
        """Addresses of a peer. Those that the user gave are included, because a record may be out of date."""
        sources = self._relay_server, self._known, self._initial
        return list(dict.fromkeys(path for source in sources for path in source.get(peer, [])))

    async def _connect(self, peer: PeerId, paths: list[str], *, timeout_s: float) -> None:
        """Connect at any of these paths. Raises PeerUnreachableError."""
        if PUBLIC_RELAYS not in paths:
            return await self._dial_paths(peer, paths, timeout_s=timeout_s)
        if await self.daemon.is_connected(peer):
            return self.rendezvous.note_connection(peer)
        attempts = [self.rendezvous.connect(peer)]  # first, because its error says most
        if others := [path for path in paths if path != PUBLIC_RELAYS]:
            attempts.append(self.daemon.connect(peer, others, timeout_s=timeout_s))
        return await _first_success(attempts)

    async def _dial_paths(self, peer: PeerId, paths: list[str], *, timeout_s: float) -> None:
        """A whole crowd has the same few trusted relays. So they are a public peer's last resort, if it has another one."""
        early = [path for path in paths if not self._has_trusted_relay(path)]
        if early != paths and any(map(is_relayed, early)) and not self._is_trusted(peer):
            with contextlib.suppress(PeerUnreachableError, TimeoutError):
                async with asyncio.timeout(_HEAD_START_S):  # p2pd goes on dialling
                    return await self.daemon.connect(peer, early, timeout_s=timeout_s)
        return await self.daemon.connect(peer, paths, timeout_s=timeout_s)

    def _has_trusted_relay(self, path: str) -> bool:
        return self._is_trusted(PeerId(path.removesuffix("/p2p-circuit").rpartition("/")[2]))

    def _is_trusted(self, peer: PeerId) -> bool:
        return (member := self.incoming.member(peer)) is not None and member.is_trusted

    def _is_member(self, peer: PeerId) -> bool:
        return self.incoming.gate is None or self.incoming.member(peer) is not None

    async def _try_connect(self, peer: PeerId, timeout_s: float) -> bool:
        try:
            await self._connect(peer, self._paths(peer), timeout_s=timeout_s)
        except PeerUnreachableError as error:
            logger.debug("%s", error)
            return False
        return True

    async def _find(self, peer: PeerId, timeout_s: float) -> None:
        """Connect to a peer at its known addresses, or at those that other nodes give. Raises PeerUnreachableError."""
        if await self.daemon.is_connected(peer):
            return self.rendezvous.note_connection(peer)
        has_failed = asyncio.Event()

        async def dial_known() -> None:
            try:
                await self._connect(
                    peer, self._paths(peer) or self._reservations.likely_paths(peer), timeout_s=timeout_s
                )
            except PeerUnreachableError as error:
                has_failed.set()
                raise PeerUnreachableError(f"{peer} is not reachable: {error}") from None

        async def ask_and_dial(node: PeerId) -> None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LOOKUP_DELAY_S):
                    await has_failed.wait()
            told = self._permitted(peer, await self._ask(node, of=peer)).values()
            await self.daemon.connect(peer, [path for path in told if path != PUBLIC_RELAYS], timeout_s=timeout_s)

        connected = await self.daemon.connected_peers()
        likely = dict.fromkeys([*self.dht.likely_neighbours(peer), *self._initial] if is_peer_id(peer) else [])
        asked = [node for node in likely if node in connected][:_NUM_ASKED]
        return await _first_success([dial_known(), *map(ask_and_dial, asked)])

    async def _ask(self, node: PeerId, *, of: PeerId) -> list[str]:
        """Questions about the node itself have their own limit, because the answers to the others wait for them."""
        async with self._lookups.setdefault((node, node == of), asyncio.Semaphore(_MAX_LOOKUPS)):
            return await ask_for_addresses(self.daemon, node, of=of)

    async def _addresses_of(self, peer: PeerId) -> list[str]:
        """What this node tells a member that looks for `peer`."""
        if peer == self.peer_id:
            return await self.addresses()
        if not self._is_member(peer):
            return []
        known = [f"{path}/p2p/{peer}" for path in self._known.get(peer, [])]
        if known and not await self.daemon.is_connected(peer):
            return known
        return await self._ask(peer, of=peer) or known

    async def _connect_for_call(self, peer: PeerId) -> None:
        """p2pd does not find a peer behind a router again after their connection has ended."""
        if peer not in self._connected or not self.dht.knows(peer):
            with contextlib.suppress(PeerUnreachableError):  # the call then fails in the way that hivemind expects
                await self._find(peer, CONNECT_S)

    async def _reconnect(self) -> None:
        """Dial some known peers that are missing in the routing table, and join the DHT through them."""
        if not self._is_running:  # p2pd died while this transport was starting
            return
        now_s = asyncio.get_running_loop().time()
        is_due = self.dht.num_neighbours < _ENOUGH_NEIGHBOURS or now_s >= self._reconnected_at_s + RETRY_LATER_S
        known = list(islice(self._known, _NUM_RECONNECTS)) if is_due else []
        if known:
            self._reconnected_at_s = now_s
        for peer in known:
            self._known[peer] = self._known[peer]  # moves it to the end, so that the next call dials other peers

        async def join_through(peer: PeerId) -> None:
            # p2pd continues to dial after we stop waiting. If it gave up as early as we do, it would refuse for some
            # time to dial that peer again.
            if await self._try_connect(peer, CONNECT_S):
                await self.dht.join(peer)

        missing = [peer for peer in dict.fromkeys([*self._initial, *known]) if not self.dht.knows(peer)]
        try:
            async with asyncio.timeout(QUICK_REPLY_S):
                await asyncio.gather(*map(join_through, missing))
        except TimeoutError:
            logger.debug("no longer waiting for known peers to answer")

    async def _upkeep(self) -> None:
        while True:
            await asyncio.sleep(RECONNECT_S if self.dht.num_neighbours else _LONELY_UPKEEP_INTERVAL_S)
            self.daemon.forget_ended_calls()
            self.dht.tidy()
            self._relay_service.close_former_members()
            if self.daemon.ready.is_set():
                try:
                    await self._reconnect()
                except TransportError as error:
                    logger.debug("%s", error)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(_RELAYS_INTERVAL_S)
            await self.daemon.ready.wait()
            try:
                await step()
            except Exception as error:  # a task root; peers behind routers depend on it
                logger.warning("checking the relays has failed, and is tried again: %r", error)

    async def _leave_relays(self) -> None:
        """Close idle relayed connections to members. Count the other ones, and try to replace them by direct ones."""
        connected = await self.daemon.connected_peers()
        for peer in connected.keys() - self._connected.keys():
            self.daemon.note_use(peer)
        self._connected = connected
        members = {peer: is_direct for peer, is_direct in connected.items() if self._is_member(peer)}
        idle_s = self.daemon.idle_times_s(peer for peer, is_direct in members.items() if not is_direct)
        unused = [peer for peer in idle_s if idle_s[peer] >= _MAX_RELAYED_IDLE_S]
        for peer in unused:
            del members[peer], self._connected[peer]
        self.traffic.num_relayed_peers = len(idle_s) - len(unused)
        self._hole_punching.improve(members)
        await asyncio.gather(*map(self.daemon.disconnect, unused))


async def _first_success(attempts: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Run attempts to connect at the same time, until one succeeds. If all fail, raise the error of the first one."""
    tasks = [asyncio.create_task(attempt) for attempt in attempts]
    try:
        for ended in asyncio.as_completed(tasks):
            with contextlib.suppress(PeerUnreachableError):
                return await ended
        return tasks[0].result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
