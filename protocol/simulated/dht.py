"""The DHT of the simulated network, modelled after Kademlia.

A record lives on the NUM_HOLDERS live and reachable peers nearest to its key (XOR distance of SHA-256), each of which
checks it. So records are lost if all of these crash, and the two halves of a split network see different records. A
look-up takes as many round trips as in Kademlia: log(number of peers) to the base of the bucket size.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Protocol

from protocol.deadlines import MAX_TTL_S
from protocol.identity import PeerId
from protocol.simulated.links import Counts, LinkSpec
from protocol.wire.transport import NUM_HOLDERS, Dht, DhtEntry, Validator, is_admissible

_BUCKET_SIZE = 20
"""Contacts per distance in a Kademlia node's routing table. Each hop of a look-up reduces the distance by this
factor."""
_POSITION_BITS = 256
_POSITION = attrgetter("position")
_PRUNE_EVERY_RECORDS = 32
"""Expired records are deleted each time this many records have been stored. Readers check the expiry anyway."""


def position_of(name: str) -> int:
    """The position of a peer id or a key in the DHT, between 0 and 2^256."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest())


class Keyspace:
    """The DHT nodes of all live peers, ordered so that those nearest to a key are found quickly."""

    def __init__(self) -> None:
        self._by_position: list[MemoryDht] = []
        self._holders: dict[str, list[MemoryDht]] = {}
        """Cached results of `nearest`. Cleared when a peer comes or goes."""

    def __len__(self) -> int:
        return len(self._by_position)

    def add(self, node: MemoryDht) -> None:
        """Let `node` take part in the DHT."""
        insort(self._by_position, node, key=_POSITION)
        self._holders.clear()
        node.alive = True

    def remove(self, node: MemoryDht) -> None:
        """Undo `add`."""
        self._by_position.remove(node)
        self._holders.clear()
        node.alive = False

    def nearest(self, key: str) -> list[MemoryDht]:
        """The nodes that hold the records under `key`."""
        holders = self._holders.get(key)
        if holders is None:
            holders = self._holders[key] = list(islice(self._by_distance(key), NUM_HOLDERS))
        return holders

    def nearest_among(self, key: str, is_reachable: Callable[[PeerId], bool]) -> list[MemoryDht]:
        """Like `nearest`, for one side of a partition."""
        return list(islice((node for node in self._by_distance(key) if is_reachable(node.peer_id)), NUM_HOLDERS))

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

    def latency_s(self, link: LinkSpec, *what: object) -> float: ...

    def nearest(self, key: str, asker: PeerId, *, trusted_only: bool) -> list[MemoryDht]: ...


class MemoryDht(Dht):
    """The DHT as one peer sees it, and the records that this peer holds.

    Args:
        validator: checks records; None accepts all.
        unix_time: the peer's own clock. It dates the records that the peer stores, and says which ones have expired.
    """

    def __init__(
        self,
        network: DhtNetwork,
        peer_id: PeerId,
        *,
        counts: Counts,
        validator: Validator | None,
        unix_time: Callable[[], float],
    ) -> None:
        self.peer_id = peer_id
        self.position = position_of(peer_id)
        self.unix_time = unix_time
        self.alive = False
        self.table: dict[str, dict[str, DhtEntry]] = {}
        self._validator = validator
        self._network = network
        self._counts = counts
        self._num_taken = 0

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float, trusted_only: bool = False) -> bool:
        assert 0.0 < ttl_s <= MAX_TTL_S
        network = self._network
        self._counts.dht_stores += 1
        await self._wait_for_lookup("store", key)
        entry = DhtEntry(subkey=subkey, value=bytes(value), expires_at_s=self.unix_time() + ttl_s)
        if not self.alive:
            return False
        return (
            sum(holder.take(key, entry) for holder in network.nearest(key, self.peer_id, trusted_only=trusted_only)) > 0
        )

    async def get(self, key: str, *, trusted_only: bool = False) -> list[DhtEntry]:
        self._counts.dht_gets += 1
        await self._wait_for_lookup("get", key)
        if not self.alive:
            return []
        best: dict[str, DhtEntry] = {}
        for holder in self._network.nearest(key, self.peer_id, trusted_only=trusted_only):
            for entry in holder.table.get(key, {}).values():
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
        if self.gate is not None and self.gate.author_of(entry.value) is None:
            return False
        records[entry.subkey] = entry
        self._num_taken += 1
        if self._num_taken % _PRUNE_EVERY_RECORDS == 0:
            now_s = self.unix_time()
            self.table[key] = {name: old for name, old in records.items() if old.expires_at_s > now_s}
        return True

    def _is_valid(self, key: str, entry: DhtEntry) -> bool:
        now_s = self.unix_time()
        return is_admissible(self._validator, key, entry.subkey, entry.value, entry.expires_at_s, now_s)

    async def _wait_for_lookup(self, *what: str) -> None:
        network = self._network
        now_s = asyncio.get_running_loop().time()
        num_hops = max(1, math.ceil(math.log(max(len(network.keyspace), 1), _BUCKET_SIZE)))
        self._counts.dht_hops += num_hops
        names = (("dht", self.peer_id, now_s, hop, *what) for hop in range(num_hops))
        await asyncio.sleep(sum(2.0 * network.latency_s(network.default_link, *name) for name in names))
