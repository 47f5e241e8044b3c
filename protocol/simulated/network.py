"""The simulated network: it has the same interface as the real one, in one process and in virtual time.

A `MemoryNetwork` connects any number of `MemoryTransport`s. Links have latency, bandwidth and random losses, peers can
crash, and the network can split and heal. On a `VirtualTimeLoop` all runs with the same seed give the same result. Some
behaviour is modelled after the real network:

- Opening a stream takes one round trip. During a partition it waits until its deadline.
- During a partition, data waits until the partition heals. After KEEPALIVE_S the streams break.
- DHT records live on the peers nearest to their key (protocol/simulated/dht.py).
"""

import asyncio
import time
from functools import partial
from typing import Self

from protocol.errors import PeerUnreachableError, UserError
from protocol.helpers.changes import Changes
from protocol.helpers.steady_clock import SteadyClock
from protocol.identity import PeerId
from protocol.simulated.dht import Keyspace, MemoryDht
from protocol.simulated.links import Chance, Counts, LinkSpec, LinkTable, Wire
from protocol.simulated.streams import MemoryStream, Pipe
from protocol.simulated.uplinks import Uplinks
from protocol.simulated.virtual_time import VirtualTimeLoop
from protocol.wire.dht_storage import BoundedStorage
from protocol.wire.transport import (
    Gatekeeper,
    Incoming,
    Reach,
    Stream,
    Traffic,
    Transport,
    Validator,
    check_clock_difference,
    time_limit,
)

KEEPALIVE_S = 30.0
_MAX_WIRES = 1 << 16
"""When there are this many `Wire`s, those on which no data is in flight are deleted."""
_EPOCH_S = 1.7e9
"""Unix time at which virtual time starts."""


class MemoryNetwork:
    """The links between any number of `MemoryTransport`s, with partitions and random numbers.

    Args:
        seed: determines all random numbers.
        link: the link between all peers, if there is no table `links`. DHT look-ups have its latency.
        links: gives the link for each pair of peers and direction; None if all links are alike.
        uplinks: limit what each peer sends to all others together; None if only the links have limits.
    """

    def __init__(
        self,
        *,
        seed: int = 0,
        link: LinkSpec | None = None,
        links: LinkTable | None = None,
        uplinks: Uplinks | None = None,
    ) -> None:
        self.uplinks = uplinks
        self.transports: dict[PeerId, MemoryTransport] = {}
        self.default_link = link or LinkSpec()
        self._link: LinkTable = links or (lambda source, target: self.default_link)
        self.repartitioned = Changes()
        """Notified whenever a partition begins or ends."""
        self._wires: dict[tuple[PeerId, PeerId], Wire] = {}
        self._chance = Chance(seed)
        self._groups: dict[PeerId, int] = {}
        self._num_splits = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self.keyspace = Keyspace()

    @property
    def link(self) -> LinkTable:
        """The link from one peer to another. It may be replaced at any time, and then also applies to queued data."""
        return self._link

    @link.setter
    def link(self, links: LinkTable) -> None:
        self._link = links
        if not self._wires:  # there may be no loop yet
            return
        now_s = asyncio.get_running_loop().time()
        for transport in self.transports.values():
            for stream in transport.streams:
                stream.reschedule(now_s)
        for wire in self._wires.values():
            wire.reschedule(now_s)

    def now_s(self) -> float:
        """Unix time: a fixed epoch plus virtual time, or the machine's clock on an ordinary loop."""
        loop = self._loop
        if loop is None or loop.is_closed():  # looking it up is a system call
            loop = self._loop = asyncio.get_running_loop()
        return _EPOCH_S + loop.time() if isinstance(loop, VirtualTimeLoop) else time.time()

    def new_clock(self) -> SteadyClock:
        """A clock for one node, which shows `now_s`."""
        return SteadyClock(system=self.now_s, monotonic=self.now_s)

    def round_trip_s(self, a: PeerId, b: PeerId) -> float:
        """Time until the answer to a message from `a` to `b` arrives, if the message is sent now."""
        now_s = asyncio.get_running_loop().time()
        return sum(self.latency_s(self.link(*ends), "trip", ends, now_s) for ends in ((a, b), (b, a)))

    def latency_s(self, link: LinkSpec, *what: object) -> float:
        """The latency of one message on `link`. `what` identifies the message, so that each has its own random
        latency."""
        return self._chance.log_normal(link.latency_s, link.latency_ratio, *what)

    def partition(self, *groups: list[PeerId] | set[PeerId]) -> None:
        """Split the network into these groups; all other peers form one more group. Replaces an earlier partition."""
        self._num_splits += 1
        self._groups = {peer: index for index, group in enumerate(groups, start=1) for peer in group}
        asyncio.get_running_loop().call_later(KEEPALIVE_S, self._break_streams_across, self._num_splits)
        self._repartition()

    def heal(self) -> None:
        """End the partition. Data that was held back by it arrives now."""
        self._num_splits += 1
        self._groups = {}
        self._repartition()

    def crash(self, peer: PeerId) -> None:
        """Kill a peer: its streams are reset, its handlers cancelled and its DHT records lost.

        Its other tasks continue without a network. To restart it, create a new transport with the same id.
        """
        transport = self.transports[peer]
        self.remove(transport)
        transport.dht.storage = BoundedStorage(transport.dht.unix_time)
        transport.incoming.tasks.cancel()
        for stream in transport.streams:
            stream.reset()

    def add(self, transport: MemoryTransport) -> None:
        """Connect a peer to the network."""
        self.transports[transport.peer_id] = transport
        self.keyspace.add(transport.dht)
        transport.alive = True

    def remove(self, transport: MemoryTransport) -> None:
        """Disconnect a peer; does nothing if it is not connected."""
        transport.alive = False
        if self.transports.get(transport.peer_id) is transport:
            del self.transports[transport.peer_id]
            self.keyspace.remove(transport.dht)

    def connected(self, a: PeerId, b: PeerId) -> bool:
        """Whether no partition separates the two peers."""
        return self._groups.get(a, 0) == self._groups.get(b, 0)

    def nearest(self, key: str, asker: PeerId, *, trusted_only: bool = False) -> list[MemoryDht]:
        """The DHT nodes nearest to `key` that `asker` can reach."""
        if not self._groups:
            return self.keyspace.nearest(key, trusted_only=trusted_only)
        return self.keyspace.nearest_among(key, lambda peer: self.connected(asker, peer), trusted_only=trusted_only)

    def dht_node(self, peer: PeerId, *, asker: PeerId) -> MemoryDht | None:
        """The DHT node of `peer`, if `asker` can reach it."""
        return self.transports[peer].dht if peer in self.transports and self.connected(asker, peer) else None

    def new_stream(self, caller: MemoryTransport, callee: MemoryTransport) -> tuple[MemoryStream, MemoryStream]:
        """The two ends of a new stream."""
        here, there = caller.peer_id, callee.peer_id
        num_writes = {here: 0, there: 0}
        link = self.link(here, there)
        is_lost = self._chance.uniform("doom", (here, there), asyncio.get_running_loop().time()) < link.stream_loss

        def breaks(writer: PeerId) -> bool:
            num_writes[writer] += 1
            return is_lost and min(num_writes.values()) > link.spared_writes

        def is_blocked() -> bool:
            return not self.connected(here, there)

        out, back = (Pipe(self._wire(*ends), is_blocked=is_blocked) for ends in ((here, there), (there, here)))
        near = MemoryStream(there, out, back, owner=caller, breaks=lambda: breaks(here))
        far = MemoryStream(here, back, out, owner=callee, breaks=lambda: breaks(there))
        return near, far

    def _wire(self, source: PeerId, target: PeerId) -> Wire:
        ends = source, target
        if ends not in self._wires:
            if len(self._wires) >= _MAX_WIRES:
                now_s = asyncio.get_running_loop().time()
                self._wires = {pair: old for pair, old in self._wires.items() if old.busy_until_s >= now_s}
            counts = self.transports[source].counts
            self._wires[ends] = Wire(lambda: self.link(*ends), ends=ends, chance=self._chance, counts=counts)
        return self._wires[ends]

    def _repartition(self) -> None:
        self.repartitioned.notify()
        for transport in self.transports.values():
            for stream in transport.streams:
                stream.pump()

    def _break_streams_across(self, split: int) -> None:
        if split == self._num_splits:
            for transport in self.transports.values():
                for stream in transport.streams:
                    if not self.connected(transport.peer_id, stream.peer):
                        stream.reset()


class MemoryTransport(Transport):
    """One peer of a `MemoryNetwork`.

    Args:
        network: the network. Entering the transport's `async with` block connects the peer to it.
        peer_id: the peer's id; no key is needed.
        validator: checks DHT records; None accepts all.
        clock: the node's clock; by default it has the network's time.
    """

    dht: MemoryDht

    def __init__(
        self,
        network: MemoryNetwork,
        peer_id: PeerId,
        *,
        validator: Validator | None = None,
        clock: SteadyClock | None = None,
    ) -> None:
        self.network = network
        self.peer_id = peer_id
        self.traffic = Traffic()
        self.counts = Counts()
        self.streams: dict[MemoryStream, None] = {}
        """Our ends of open streams, in order of opening."""
        unix_time = network.now_s if clock is None else clock.now_s
        self.dht = MemoryDht(network, peer_id, counts=self.counts, validator=validator, unix_time=unix_time)
        self.incoming = Incoming(self.traffic)
        self.alive = False

    def guard(self, gate: Gatekeeper) -> None:
        super().guard(gate)
        self.network.keyspace.cache.clear()

    async def addresses(self) -> list[str]:
        return [f"/memory/{self.dht.position >> 192}/p2p/{self.peer_id}"]

    async def connect(self, address: str) -> PeerId:
        match address.split("/"):
            case ["", "memory", number, "p2p", peer] if number.isdecimal() and peer:
                pass
            case _:
                raise UserError(f"{address[:100]!a} is not an address; use one like /memory/<number>/p2p/<peer id>")
        other = self._reach(PeerId(peer))
        if address not in await other.addresses():
            raise PeerUnreachableError(f"no peer answers at {address}")
        await asyncio.sleep(self.network.round_trip_s(self.peer_id, other.peer_id))
        check_clock_difference(other.dht.unix_time() - self.dht.unix_time(), address=address)
        return other.peer_id

    async def open_directly(self, peer: PeerId, protocol: str, *, timeout_s: float) -> Stream:
        async with time_limit(timeout_s, f"no stream to {peer} within {timeout_s:g} s"):
            await self._round_trip(peer)
        other = self._reach(peer)
        if protocol not in other.incoming.handlers:
            raise PeerUnreachableError(f"{peer} does not serve {protocol}")
        self.counts.streams += 1
        near, far = self.network.new_stream(self, other)
        if (uplinks := self.network.uplinks) is not None:
            near.uplink = partial(uplinks.send, self.peer_id, protocol)
            far.uplink = partial(uplinks.send, peer, protocol)
        other.incoming.accept(protocol, far)
        return near

    async def dial_back(self, stream: Stream, ports: list[int]) -> Reach:
        return "direct"  # the simulated network has no routers

    async def learn(self, peer: PeerId, addresses: list[str]) -> list[str]:
        """Only checks the addresses: peers of the simulated network can be reached by their id alone."""
        return [address for address in addresses if address.startswith("/memory/") and address.endswith(f"/p2p/{peer}")]

    def _reach(self, peer: PeerId) -> MemoryTransport:
        other = self.network.transports.get(peer)
        if not self.alive or other is None or other is self:
            raise PeerUnreachableError(f"{peer} is not reachable")
        return other

    async def _round_trip(self, peer: PeerId) -> None:
        while not self.network.connected(self.peer_id, peer):
            await self.network.repartitioned.wait()  # TCP keeps sending the first packet until it arrives
        await asyncio.sleep(self.network.round_trip_s(self.peer_id, peer))

    async def __aenter__(self) -> Self:
        if self.peer_id in self.network.transports:
            raise UserError(f"peer {self.peer_id} is already running; stop it first")
        self.network.add(self)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        try:
            await self.dht.finish_stores()
        finally:
            await self._shut_down()

    async def _shut_down(self) -> None:
        self.network.remove(self)
        await self.dht.close()
        await self.incoming.tasks.end()
        for stream in list(self.streams):
            await stream.close()
