"""The simulated network: it has the same interface as the real one, in one process and in virtual time.

A `MemoryNetwork` connects any number of `MemoryTransport`s. Links have latency, bandwidth and random losses, peers can
crash, and the network can split and heal. On a `VirtualTimeLoop` all runs with the same seed give the same result. Some
behaviour is modelled after the real network:

- Opening a stream takes one round trip. During a partition it waits until its deadline.
- During a partition, data waits until the partition heals. After KEEPALIVE_S the streams break.
- A DHT record lives on the NUM_REPLICAS live and reachable peers nearest to its key (XOR distance of SHA-256, as in
  Kademlia), each of which checks it. So records are lost if all of these crash, and the two halves of a split network
  see different records. A look-up takes as many round trips as in Kademlia: log(number of peers) to the base of the
  bucket size.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import selectors
import time
from bisect import bisect_left, insort
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from statistics import NormalDist
from typing import Any, Self, TypeVar

from protocol.errors import DeadlineError, PeerUnreachableError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.transport import MAX_TTL_S, Dht, DhtEntry, Incoming, Stream, Traffic, Transport, Validator, is_admissible

KEEPALIVE_S = 30.0
NUM_REPLICAS = 8
_BUCKET_SIZE = 20
"""Contacts per distance in a Kademlia node's routing table. Each hop of a look-up reduces the distance by this
factor."""
_POSITION_BITS = 256
_POSITION = attrgetter("position")
_PRUNE_EVERY_RECORDS = 32
"""Expired records are deleted each time this many records have been stored. Readers check the expiry anyway."""
_MAX_WIRES = 1 << 16
"""When there are this many `Wire`s, those on which no data is in flight are deleted."""
_EPOCH_S = 1.7e9
"""Unix time at which virtual time starts."""
WINDOW_BYTES = 4 << 20
_CHUNK_BYTES = 1 << 18
_NORMAL = NormalDist()
T = TypeVar("T")


class MemoryNetwork:
    """The links between any number of `MemoryTransport`s, with partitions and random numbers.

    Args:
        seed: determines all random numbers.
        link: the link between all peers, if there is no table `links`. DHT look-ups have its latency.
        links: gives the link for each pair of peers and direction; None if all links are alike.
    """

    def __init__(self, *, seed: int = 0, link: LinkSpec | None = None, links: LinkTable | None = None) -> None:
        self.transports: dict[PeerId, MemoryTransport] = {}
        self.default_link = link or LinkSpec()
        self.link: LinkTable = links or (lambda source, target: self.default_link)
        """The link from one peer to another. It may be replaced at any time."""
        self.repartitioned = asyncio.Event()
        """Set, and replaced by a new event, whenever a partition begins or ends."""
        self._wires: dict[tuple[PeerId, PeerId], Wire] = {}
        self._chance = Chance(seed)
        self._groups: dict[PeerId, int] = {}
        self._num_splits = 0
        self._by_position: list[MemoryTransport] = []
        """All live peers, sorted by their position in the DHT."""
        self._holders: dict[str, list[MemoryTransport]] = {}
        """Cached results of `nearest`. Cleared when a peer comes or goes; not used during a partition."""

    def now_s(self) -> float:
        """Unix time: a fixed epoch plus virtual time, or the machine's clock on an ordinary loop."""
        loop = asyncio.get_running_loop()
        return _EPOCH_S + loop.time() if isinstance(loop, VirtualTimeLoop) else time.time()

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
        transport.dht.table.clear()
        transport.incoming.tasks.cancel()
        for stream in transport.streams:
            stream.reset()

    def add(self, transport: MemoryTransport) -> None:
        """Connect a peer to the network."""
        self.transports[transport.peer_id] = transport
        insort(self._by_position, transport, key=_POSITION)
        self._holders.clear()
        transport.alive = True

    def remove(self, transport: MemoryTransport) -> None:
        """Disconnect a peer; does nothing if it is not connected."""
        transport.alive = False
        if self.transports.get(transport.peer_id) is transport:
            del self.transports[transport.peer_id]
            self._by_position.remove(transport)
            self._holders.clear()

    def connected(self, a: PeerId, b: PeerId) -> bool:
        """Whether no partition separates the two peers."""
        return self._groups.get(a, 0) == self._groups.get(b, 0)

    def nearest(self, key: str, asker: PeerId) -> list[MemoryTransport]:
        """The live peers that hold the records under `key`, as far as `asker` can reach them."""
        if self._groups:
            reachable = (other for other in self._by_distance(key) if self.connected(asker, other.peer_id))
            return list(islice(reachable, NUM_REPLICAS))
        holders = self._holders.get(key)
        if holders is None:
            holders = self._holders[key] = list(islice(self._by_distance(key), NUM_REPLICAS))
        return holders

    def _by_distance(self, key: str) -> Iterator[MemoryTransport]:
        """All live peers, nearest to `key` first (XOR distance). The search goes only as far as the caller iterates."""
        peers, target = self._by_position, position_of(key)
        stack = [(0, len(peers), _POSITION_BITS - 1)]
        while stack:
            low, high, bit = stack.pop()
            if high - low > 1:  # these positions agree in all bits above `bit`, so split them by that bit
                ones_start = (peers[low].position >> (bit + 1) << (bit + 1)) | (1 << bit)
                middle = bisect_left(peers, ones_start, low, high, key=_POSITION)
                halves = [(low, middle, bit - 1), (middle, high, bit - 1)]
                stack += halves if target >> bit & 1 else reversed(halves)
            elif high > low:
                yield peers[low]

    def new_stream(self, caller: MemoryTransport, callee: MemoryTransport) -> tuple[MemoryStream, MemoryStream]:
        """The two ends of a new stream."""
        here, there = caller.peer_id, callee.peer_id
        num_writes, link = {here: 0, there: 0}, self.link(here, there)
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
        self.repartitioned.set()
        self.repartitioned = asyncio.Event()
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
    """

    dht: MemoryDht

    def __init__(self, network: MemoryNetwork, peer_id: PeerId, *, validator: Validator | None = None) -> None:
        self.network = network
        self.peer_id = peer_id
        self.position = position_of(peer_id)
        self.traffic = Traffic()
        self.counts = Counts()
        self.streams: dict[MemoryStream, None] = {}
        """Our ends of open streams, in order of opening."""
        self.dht = MemoryDht(self, validator)
        self.incoming = Incoming()
        self.alive = False

    async def addresses(self) -> list[str]:
        return [f"/memory/{self.position >> 192}/p2p/{self.peer_id}"]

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
        return other.peer_id

    async def open(self, peer: PeerId, protocol: str, *, timeout_s: float = 10.0) -> Stream:
        try:
            async with asyncio.timeout(timeout_s):
                await self._round_trip(peer)
        except TimeoutError:
            raise DeadlineError(f"no stream to {peer} within {timeout_s:g} s") from None
        other = self._reach(peer)
        if protocol not in other.incoming.handlers:
            raise PeerUnreachableError(f"{peer} does not serve {protocol}")
        self.counts.streams += 1
        near, far = self.network.new_stream(self, other)
        other.incoming.accept(protocol, far)
        return near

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
        self.network.remove(self)
        await self.incoming.tasks.end()
        for stream in list(self.streams):
            await stream.close()


# ---- the DHT ----


def position_of(name: str) -> int:
    """The position of a peer id or a key in the DHT, between 0 and 2^256."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest())


class MemoryDht(Dht):
    """The DHT as one peer sees it, and the records that this peer holds.

    Args:
        validator: checks records; None accepts all.
    """

    def __init__(self, transport: MemoryTransport, validator: Validator | None) -> None:
        self.table: dict[str, dict[str, DhtEntry]] = {}
        self._validator = validator
        self._transport = transport
        self._num_taken = 0

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float) -> bool:
        assert 0.0 < ttl_s <= MAX_TTL_S
        network = self._transport.network
        self._transport.counts.dht_stores += 1
        await self._wait_for_lookup("store", key)
        entry = DhtEntry(subkey=subkey, value=bytes(value), expires_at_s=network.now_s() + ttl_s)
        if not self._transport.alive:
            return False
        return sum(holder.dht.take(key, entry) for holder in network.nearest(key, self._transport.peer_id)) > 0

    async def get(self, key: str) -> list[DhtEntry]:
        self._transport.counts.dht_gets += 1
        await self._wait_for_lookup("get", key)
        if not self._transport.alive:
            return []
        best: dict[str, DhtEntry] = {}
        for holder in self._transport.network.nearest(key, self._transport.peer_id):
            for entry in holder.dht.table.get(key, {}).values():
                known = best.get(entry.subkey)
                if known is entry or (known is not None and known.expires_at_s >= entry.expires_at_s):
                    continue
                if self._is_valid(key, entry):
                    best[entry.subkey] = entry
        return list(best.values())

    def take(self, key: str, entry: DhtEntry) -> bool:
        """Store a record if it is valid, unless the one it replaces expires later; returns whether it was stored."""
        records = self.table.setdefault(key, {})
        known = records.get(entry.subkey)
        if (known is not None and known.expires_at_s > entry.expires_at_s) or not self._is_valid(key, entry):
            return False
        records[entry.subkey] = entry
        self._num_taken += 1
        if self._num_taken % _PRUNE_EVERY_RECORDS == 0:
            now_s = self._transport.network.now_s()
            self.table[key] = {name: old for name, old in records.items() if old.expires_at_s > now_s}
        return True

    def _is_valid(self, key: str, entry: DhtEntry) -> bool:
        now_s = self._transport.network.now_s()
        return is_admissible(self._validator, key, entry.subkey, entry.value, entry.expires_at_s, now_s)

    async def _wait_for_lookup(self, *what: str) -> None:
        network, now_s = self._transport.network, asyncio.get_running_loop().time()
        num_hops = max(1, math.ceil(math.log(max(len(network.transports), 1), _BUCKET_SIZE)))
        self._transport.counts.dht_hops += num_hops
        names = (("dht", self._transport.peer_id, now_s, hop, *what) for hop in range(num_hops))
        await asyncio.sleep(sum(2.0 * network.latency_s(network.default_link, *name) for name in names))


# ---- links and streams ----


class StubPayload(bytes):
    """Simulated data of which only the length matters. It is never copied, so `read_into` does not change the reader's
    buffer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkSpec:
    """One direction of the path between two peers."""

    latency_s: float = 0.0
    """Mean time from writing to arrival."""
    latency_ratio: float = 0.0
    """Standard deviation of the latency divided by its mean. Each chunk has its own log-normal latency, but chunks of
    one stream stay in order, as over TCP: a chunk that would overtake another arrives together with it."""
    bytes_per_s: float = math.inf
    stream_loss: float = 0.0
    """Probability, per stream, that it is reset as soon as both ends have written more than `spared_writes` times."""
    spared_writes: int = 0
    """Number of writes per end before a stream can be reset by `stream_loss`."""


LinkTable = Callable[[PeerId, PeerId], LinkSpec]
"""(source, target) → the link in that direction. Equal arguments must give equal links."""


@dataclass(slots=True, kw_only=True)
class Counts:
    """How much one peer has used the network since it was started."""

    messages: int = 0
    """Chunks of at most 256 KiB written to this peer's streams."""
    streams: int = 0
    """Streams opened by this peer."""
    dht_gets: int = 0
    dht_stores: int = 0
    dht_hops: int = 0
    """Round trips that those gets and stores took in total."""


class Chance:
    """Random numbers that are determined by the seed and a name, not by the order of the calls.

    So a run can be repeated even if simultaneous events happen in another order, and changing one link does not change
    the random numbers of the other links.

    Args:
        seed: instances with equal seeds give equal numbers for equal names.
    """

    def __init__(self, seed: int) -> None:
        self._key = hashlib.sha256(str(seed).encode()).digest()

    def uniform(self, *what: object) -> float:
        """A number in (0, 1) that is determined by the seed and the `repr` of `what`."""
        digest = hashlib.blake2b(repr(what).encode(), digest_size=8, key=self._key).digest()
        return ((int.from_bytes(digest) >> 12) + 0.5) / 2.0**52

    def log_normal(self, mean: float, ratio: float, *what: object) -> float:
        """A log-normal number with this mean and standard deviation `ratio`·mean.

        It is exp(μ + σz) with a standard normal z, σ² = ln(1 + ratio²) and μ = ln(mean) − σ²/2.
        """
        if ratio <= 0.0:
            return mean
        variance = math.log1p(ratio * ratio)
        return mean * math.exp(math.sqrt(variance) * _NORMAL.inv_cdf(self.uniform(*what)) - variance / 2.0)


class Wire:
    """One direction between two peers. It computes when written data arrives.

    Args:
        ends: (source, target).
        counts: the counters of the source.
    """

    def __init__(
        self, link: Callable[[], LinkSpec], *, ends: tuple[PeerId, PeerId], chance: Chance, counts: Counts
    ) -> None:
        self._link, self._ends, self._chance, self._counts = link, ends, chance, counts
        self._num_sent = 0
        self._free_at_s = 0.0
        self.busy_until_s = -math.inf
        """Loop time at which all data written so far will have arrived."""

    def arrival_s(self, num_bytes: int, now_s: float) -> float:
        """Loop time at which `num_bytes` written now will arrive; 0 bytes mark the end of a stream."""
        spec = self._link()
        self._num_sent += 1
        self._counts.messages += num_bytes > 0
        self._free_at_s = max(now_s, self._free_at_s) + num_bytes / spec.bytes_per_s
        latency_s = self._chance.log_normal(spec.latency_s, spec.latency_ratio, self._ends, now_s, self._num_sent)
        arrival_s = self._free_at_s + latency_s
        self.busy_until_s = max(self.busy_until_s, arrival_s)
        return arrival_s


class Pipe:
    """One direction of one stream.

    A stream is two pipes. A pipe is a queue of chunks with arrival times: a written chunk is in flight until it
    arrives, and then waits until it is read. A pipe holds at most WINDOW_BYTES, in flight and waiting; when it is full,
    the writer waits. All streams from one peer to another share one `Wire` and its bandwidth, in the order in which
    they write.

    Args:
        wire: the link that it shares with other streams.
        is_blocked: whether a partition separates the two peers now.
    """

    def __init__(self, wire: Wire, *, is_blocked: Callable[[], bool]) -> None:
        self._wire = wire
        self._is_blocked = is_blocked
        self._in_flight: deque[tuple[float, bytes | memoryview | None]] = deque()  # None marks the end of the stream
        self._arrived: deque[memoryview] = deque()
        self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self._is_finished = False  # the writer has closed its side
        self.ended = False
        """Whether the end has arrived, the reader has closed its side, or the stream was reset."""

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def put(self, data: memoryview) -> None:
        """Write `data`, waiting while the pipe is full."""
        for start in range(0, len(data), _CHUNK_BYTES):
            piece = data[start : start + _CHUNK_BYTES]
            chunk = piece if isinstance(piece.obj, StubPayload) else bytes(piece)
            while self._held_bytes + len(chunk) > WINDOW_BYTES and not self.ended:
                await self._changed.wait()
            if self.ended or self._is_finished:
                raise StreamClosedError("the stream is closed")
            self._held_bytes += len(chunk)
            self._send(chunk)

    def finish(self) -> None:
        """Close the writing side. The reader still receives everything written before."""
        if not self._is_finished:
            self._is_finished = True
            if not self.ended:
                self._send(None)

    def abandon(self) -> None:
        """Reset the pipe: unread data is lost, and waiting readers and writers get an error."""
        self.ended = True
        self._in_flight.clear()
        self._arrived.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._wake()

    def _send(self, chunk: bytes | memoryview | None) -> None:
        now_s = asyncio.get_running_loop().time()
        self._in_flight.append((self._wire.arrival_s(len(chunk or b""), now_s), chunk))
        self.pump()

    def pump(self) -> None:
        """Deliver the chunks that are due and set a timer for the next one. Does nothing during a partition."""
        loop = asyncio.get_running_loop()
        if self._timer is not None or self._is_blocked():
            return
        while self._in_flight and self._in_flight[0][0] <= loop.time():
            self._deliver()
        if self._in_flight:
            self._timer = loop.call_at(self._in_flight[0][0], self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._is_blocked():
            self._deliver()  # does not check the time, because rounding can make a timer fire slightly early
            self.pump()

    def _deliver(self) -> None:
        _, chunk = self._in_flight.popleft()
        if chunk is None:
            self.ended = True
        else:
            self._arrived.append(memoryview(chunk))
        self._wake()

    async def pieces(self, num_bytes: int) -> AsyncIterator[memoryview]:
        """The next `num_bytes`, in pieces as they arrive."""
        missing = num_bytes
        while missing:
            while not self._arrived:
                if self.ended:
                    raise StreamClosedError(f"the stream ended {missing} of {num_bytes} bytes early")
                await self._changed.wait()
            head = self._arrived.popleft()
            if len(head) > missing:
                self._arrived.appendleft(head[missing:])
                head = head[:missing]
            missing -= len(head)
            self._held_bytes -= len(head)
            self._wake()
            yield head


class MemoryStream(Stream):
    """One end of a simulated stream.

    Args:
        breaks: called at each write; returns whether the stream must be reset now.
    """

    def __init__(
        self, peer: PeerId, outgoing: Pipe, incoming: Pipe, *, owner: MemoryTransport, breaks: Callable[[], bool]
    ) -> None:
        self.peer = peer
        self._outgoing, self._incoming = outgoing, incoming
        self._owner, self._traffic = owner, owner.traffic
        self._breaks = breaks
        self._is_closed = False
        owner.streams[self] = None

    async def read_exactly(self, num_bytes: int) -> bytes:
        data = b"".join([piece async for piece in self._read(num_bytes)])
        self._traffic.received_bytes += num_bytes
        return data

    async def read_into(self, out: memoryview) -> None:
        num_filled = 0
        async for piece in self._read(out.nbytes):
            if not isinstance(piece.obj, StubPayload):
                out[num_filled : num_filled + len(piece)] = piece
            num_filled += len(piece)
        self._traffic.received_bytes += out.nbytes

    def _read(self, num_bytes: int) -> AsyncIterator[memoryview]:
        if self._is_closed:
            raise StreamClosedError("the stream is closed")
        return self._incoming.pieces(num_bytes)

    async def write(self, data: bytes | memoryview) -> None:
        if self._breaks():
            self.reset()
        if self._is_closed or self._incoming.ended:
            raise StreamClosedError("the stream is closed")
        view = memoryview(data).cast("B")
        await self._outgoing.put(view)
        self._traffic.sent_bytes += len(view)

    async def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            del self._owner.streams[self]
            self._outgoing.finish()
            self._incoming.abandon()

    def reset(self) -> None:
        """Break both directions at once, as when one of the peers crashes."""
        self._outgoing.abandon()
        self._incoming.abandon()

    def pump(self) -> None:
        """Deliver the data that a partition has held back, in both directions."""
        self._outgoing.pump()
        self._incoming.pump()


# ---- virtual time ----


class DeadlockError(RuntimeError):
    """All tasks wait for each other and no timer is set."""


class _JumpingSelector(selectors.SelectSelector):
    """Reports real events, but moves the clock instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.num_thread_jobs = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        events = super().select(0)
        if events or (timeout is not None and timeout <= 0):
            return events
        if self.num_thread_jobs:
            return super().select(None)
        if timeout is None:
            raise DeadlockError("all tasks wait for each other and no timer is set")
        self.now_s += timeout
        return []


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock starts at zero. When nothing is left to do, the clock jumps to the next timer.

    So a simulated hour takes only as long as its computations, and a program with fixed seeds gives the same result in
    every run. An event loop waits only in its selector. This loop has a selector that moves the clock instead of
    waiting. If there is no timer and nothing else to wait for, the program would hang; a DeadlockError is raised
    instead.

    Work in threads (`asyncio.to_thread`) takes no virtual time: the clock stands still until it is done. Sockets and
    child processes run in real time, so they do not work on this loop.
    """

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        """Virtual seconds since the loop was created."""
        return self._jumping.now_s

    def run_in_executor(  # type: ignore[override]  # typeshed describes the same with a TypeVarTuple
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run `func(*args)` in a thread; virtual time stands still meanwhile."""
        future: asyncio.Future[T] = super().run_in_executor(executor, func, *args)
        self._jumping.num_thread_jobs += 1
        future.add_done_callback(self._on_thread_job_done)
        return future

    async def shutdown_default_executor(self) -> None:
        """Wait for the threads, in real time."""
        self._jumping.num_thread_jobs += 1
        try:
            await super().shutdown_default_executor()
        finally:
            self._jumping.num_thread_jobs -= 1

    def _on_thread_job_done(self, future: asyncio.Future[Any]) -> None:
        self._jumping.num_thread_jobs -= 1


def run_virtual(coro: Coroutine[Any, Any, T]) -> T:
    """Run `coro` on a new `VirtualTimeLoop`, like `asyncio.run`, and return its result.

    Raises:
        DeadlockError: `coro` can never end, because all tasks wait for each other and no timer is set.
    """
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(coro)
