"""What a node knows about the spread of its blobs. Its uploads and its downloads share this, on the event loop.

Each node is a tracker, as in BitTorrent: it remembers which peers have asked for a blob or have sent it, and names some
of them to the next peer that asks. So downloaders find each other without a record, also across the directory's buckets.

A set of leaves is an integer in which bit i stands for leaf i.
"""

import asyncio
import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice

from protocol.helpers.bounded_table import BoundedTable, Priority, Rank
from protocol.identity import BlobId, PeerId

MAX_BLOBS = 16_384
MAX_PEERS_PER_BLOB = 32
MAX_NAMED_PEERS = 8
_MAX_COUNTED_COPIES = 4


def leaf_indices(leaves: int) -> Iterator[int]:
    """The members of a set of leaves, in ascending order."""
    while leaves:
        lowest = leaves & -leaves
        yield lowest.bit_length() - 1
        leaves ^= lowest


@dataclass(slots=True)
class _TrackedBlob:
    peers: BoundedTable[PeerId, str] = field(
        default_factory=lambda: BoundedTable(MAX_PEERS_PER_BLOB, priority_of=lambda _, group: Priority(account=group))
    )
    """Each with its group. Ranks do not count, because newcomers need each other's names most."""
    sent: list[int] = field(default_factory=lambda: [0] * _MAX_COUNTED_COPIES)
    """Entry n has the leaves that this node has sent more than n times."""
    wanted_at_s: dict[float, float] = field(default_factory=dict)
    """By the rank of the peer that has asked."""


class Spread:
    """Belongs to one store. A peer's *group* is its public invitation, or "" if it is trusted."""

    def __init__(self) -> None:
        self.bootstrap_node: PeerId | None = None
        self.leaf_s = 0.4
        """The time for one leaf on the run's typical uplink."""
        self.on_download: Callable[[], None] = lambda: None
        """Is called when a download has a new leaf."""
        self.fetched_bytes = 0
        """The traffic of this store's downloads, including those that have failed."""
        self.random = random.Random(0)
        self._blobs = BoundedTable[BlobId, _TrackedBlob](MAX_BLOBS)

    def note_peer(self, blob: BlobId, peer: PeerId, *, group: str) -> None:
        """Remember a peer that has the blob, or soon will."""
        self._tracked(blob).peers[peer] = group

    def peers_for(self, blob: BlobId, asker: PeerId) -> list[PeerId]:
        """Some of the other peers that have the blob, or soon will."""
        peers = [peer for peer in self._blobs[blob].peers if peer != asker] if blob in self._blobs else []
        return self.random.sample(peers, min(len(peers), MAX_NAMED_PEERS))

    def least_sent(self, blob: BlobId, leaves: int, *, limit: int) -> list[int]:
        """Some of these leaves, with the least sent ones first. So a single holder sends each leaf once before it repeats one."""
        tracked = self._tracked(blob)
        # If all holders began at the same leaf, their downloaders would have nothing for each other.
        start = self.random.randrange(leaves.bit_length()) if len(tracked.peers) > 1 else 0
        before_start = (1 << start) - 1
        parts = []
        for sent in [*tracked.sent, 0]:
            parts += [leaves & ~sent & ~before_start, leaves & ~sent & before_start]
            leaves &= sent
        return list(islice(chain.from_iterable(map(leaf_indices, parts)), limit))

    def count_sent(self, blob: BlobId, leaves: int) -> None:
        """Note that these leaves are sent once more."""
        sent = self._tracked(blob).sent
        for number, before in enumerate(sent):
            sent[number] |= leaves
            leaves &= before

    def note_wanted(self, blob: BlobId, *, rank: float) -> None:
        """Note that a peer asks for leaves, or gets one."""
        self._tracked(blob).wanted_at_s[rank] = asyncio.get_running_loop().time()

    def idle_s(self, blob: BlobId, *, min_rank: Rank) -> float:
        """The time since a peer of at least this rank last asked for leaves of this blob or got one; infinite if none has."""
        by_rank = self._blobs[blob].wanted_at_s if blob in self._blobs else {}
        last_s = max((at_s for rank, at_s in by_rank.items() if rank >= min_rank), default=-math.inf)
        return asyncio.get_running_loop().time() - last_s

    def _tracked(self, blob: BlobId) -> _TrackedBlob:
        tracked = self._blobs[blob] = self._blobs.get(blob) or _TrackedBlob()
        return tracked
