"""The DHT of the simulated network, modelled after Kademlia.

Holders, reads and limits are those of the real DHT (protocol/wire/dht.py). Only the routing is simplified: every node
knows the live and reachable peers nearest to a key (XOR distance of SHA-256). A search finds nothing new, but has its cost:
one call to each of the nearest nodes, and log(number of peers) round trips to the base of the bucket size.
"""

import asyncio
import hashlib
import math
import random
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Protocol

from protocol.deadlines import QUICK_REPLY_S
from protocol.identity import PeerId
from protocol.simulated.links import Counts, LinkSpec
from protocol.simulated.uplinks import Uplinks
from protocol.wire.dht import CALL_OVERHEAD_BYTES, NUM_HOLDERS, SEARCH_WIDTH, DhtReply, DhtRequest, ReplicatedDht
from protocol.wire.slots import Member
from protocol.wire.transport import Validator

_BUCKET_SIZE = 20
"""Contacts per distance in a Kademlia node's routing table. Each hop of a look-up reduces the distance by this
factor."""
_POSITION_BITS = 256
_POSITION = attrgetter("position")
_ADDRESSES_BYTES = 550
"""A real record is this much larger, because it has several long addresses."""
_CONTACT_BYTES = 62
_KNOWN_RECORD_BYTES = 24
_MEMBERS = {is_trusted: Member(invitation="", is_trusted=is_trusted) for is_trusted in (False, True)}
"""For peers whose certificate a real node would have asked for."""


def position_of(name: str) -> int:
    """The position of a peer id or a key in the DHT, between 0 and 2^256."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest())


class Keyspace:
    """The DHT nodes of all live peers, ordered so that those nearest to a key are found quickly."""

    def __init__(self) -> None:
        self._by_position: list[MemoryDht] = []
        self.cache: dict[tuple[str, bool], list[MemoryDht]] = {}
        """The results of `nearest`. Cleared when a peer comes, goes or gets a gate."""

    def __len__(self) -> int:
        return len(self._by_position)

    def add(self, node: MemoryDht) -> None:
        """Let `node` take part in the DHT."""
        insort(self._by_position, node, key=_POSITION)
        self.cache.clear()
        node.alive = True

    def remove(self, node: MemoryDht) -> None:
        """Undo `add`."""
        self._by_position.remove(node)
        self.cache.clear()
        node.alive = False

    def nearest(self, key: str, *, trusted_only: bool) -> list[MemoryDht]:
        """The SEARCH_WIDTH nodes nearest to `key`."""
        if (key, trusted_only) not in self.cache:
            self.cache[key, trusted_only] = self.nearest_among(key, lambda peer: True, trusted_only=trusted_only)
        return self.cache[key, trusted_only]

    def nearest_among(self, key: str, is_reachable: Callable[[PeerId], bool], *, trusted_only: bool) -> list[MemoryDht]:
        """Like `nearest`, for one side of a partition. A node that does not know the run yet is not part of the DHT."""
        joined = (node for node in self._by_distance(key) if node.gate is None or node.gate.knows_run)
        suitable = (node for node in joined if not trusted_only or node.is_trusted)
        return list(islice((node for node in suitable if is_reachable(node.peer_id)), SEARCH_WIDTH))

    def _by_distance(self, key: str) -> Iterator[MemoryDht]:
        """All live peers, nearest to `key` first (XOR distance). The search goes only as far as the caller iterates."""
        peers = self._by_position
        target = position_of(key)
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


class DhtNetwork(Protocol):
    """The parts of `MemoryNetwork` that a DHT node uses."""

    keyspace: Keyspace
    default_link: LinkSpec
    uplinks: Uplinks | None

    def dht_node(self, peer: PeerId, *, asker: PeerId) -> MemoryDht | None: ...

    def latency_s(self, link: LinkSpec, *what: object) -> float: ...

    def nearest(self, key: str, asker: PeerId, *, trusted_only: bool) -> list[MemoryDht]: ...


class MemoryDht(ReplicatedDht):
    """The DHT as one peer sees it."""

    entry_overhead_bytes = ReplicatedDht.entry_overhead_bytes + _ADDRESSES_BYTES

    def __init__(
        self,
        network: DhtNetwork,
        peer_id: PeerId,
        *,
        counts: Counts,
        validator: Validator | None,
        unix_time: Callable[[], float],
    ) -> None:
        super().__init__(peer_id, validator=validator, unix_time=unix_time, rng=random.Random(peer_id))
        self.position = position_of(peer_id)
        self.alive = False
        self._network = network
        self._counts = counts

    @property
    def is_trusted(self) -> bool:
        """Whether nodes with a gate trust this one."""
        return self.gate is not None and self.gate.is_trusted

    def _nearest(self, key: str, *, trusted_only: bool) -> dict[PeerId, Member]:
        nodes = self._network.nearest(key, self.peer_id, trusted_only=trusted_only) if self.alive else []
        return {node.peer_id: _MEMBERS[self.gate is None or node.is_trusted] for node in nodes[:NUM_HOLDERS]}

    async def _search(self, key: str) -> None:
        num_nodes = max(len(self._network.keyspace), 1)
        answer_bytes = min(num_nodes, _BUCKET_SIZE) * _CONTACT_BYTES
        for node in self._network.nearest(key, self.peer_id, trusted_only=False):
            if self.alive and node is not self:
                self._charge_s(node.peer_id, sent_bytes=_CONTACT_BYTES, received_bytes=answer_bytes)
        num_hops = max(1, math.ceil(math.log(num_nodes, _BUCKET_SIZE)))
        await asyncio.sleep(sum(self._round_trip_s(key, hop) for hop in range(num_hops)))

    async def _call(self, peer: PeerId, request: DhtRequest) -> DhtReply | None:
        """To save timers, a read is served at the start of its round trip, and a store at the end."""
        reply = None if request.entry else self._deliver(peer, request)
        content_bytes = self._bytes_of([request.entry]) if request.entry else _KNOWN_RECORD_BYTES * len(request.known)
        delay_s = self._round_trip_s(request.key, peer) + self._charge_s(
            peer,
            sent_bytes=len(request.key) + content_bytes,
            received_bytes=self._bytes_of(reply.entries if reply else []),
        )
        if delay_s:
            await asyncio.sleep(min(delay_s, QUICK_REPLY_S))
        if delay_s > QUICK_REPLY_S:
            return None
        return self._deliver(peer, request) if request.entry else reply

    def _deliver(self, peer: PeerId, request: DhtRequest) -> DhtReply | None:
        if not self.alive or (node := self._network.dht_node(peer, asker=self.peer_id)) is None:
            return None
        known = None if node.gate is None else node.gate.member(self.peer_id)
        return node.serve(request, caller=self.peer_id, member=known or _MEMBERS[self.is_trusted])

    def _charge_s(self, peer: PeerId, *, sent_bytes: int, received_bytes: int) -> float:
        """Count a call; returns the time that it takes on both uplinks."""
        self._counts.dht_calls += 1
        if (uplinks := self._network.uplinks) is None:
            return 0.0
        return uplinks.dht_call_s(
            self.peer_id,
            peer,
            sent_bytes=sent_bytes + CALL_OVERHEAD_BYTES,
            received_bytes=received_bytes + CALL_OVERHEAD_BYTES,
        )

    def _round_trip_s(self, *what: object) -> float:
        now_s = asyncio.get_running_loop().time()
        return 2.0 * self._network.latency_s(self._network.default_link, "dht", self.peer_id, now_s, *what)
