"""The one table for everything that other peers can make a node remember.

Keys cost nothing, so each such table needs a limit, and a rule for what it forgets:

1. Entries of the lowest rank go first. So a full table never locks out a better peer.
2. Within a rank, the account that takes the most room loses entries first. So one invitation cannot displace another.
3. Within an account, the entry that was written longest ago goes first.

Ranks change, so the table asks for them only when it is full. It then frees a sixteenth of its room, so that a flood costs
little time per entry. A missing entry may always have been evicted: it must never count against its peer.
"""

from collections import Counter
from collections.abc import Callable, ItemsView, Iterator, MutableMapping, ValuesView
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

MAX_REMEMBERED_PEERS = 4096
"""The usual limit of a table with one small entry per peer."""
_FREED_DIVISOR = 16


class Rank(IntEnum):
    """What a peer has shown. A *connected* peer has lately called this node itself, which a key in a record has not."""

    OTHER = 0
    CONNECTED = 1
    VERIFIED = 2
    TRUSTED = 3


class Priority(NamedTuple):
    """Decides when an entry is evicted. `account` is the invitation of an unverified peer, or the id of any other peer."""

    rank: float = Rank.OTHER
    account: str = ""


class BoundedTable[K, V](MutableMapping[K, V]):
    """A dictionary whose entries have a total size of at most `limit`. The entry that was written last comes last.

    Args:
        limit: by default MAX_REMEMBERED_PEERS.
        priority_of: by default all entries are equal, and the table forgets the oldest ones.
        size_of: is called when an entry is written.
        on_evict: is called with each evicted entry, which may be the new one.
    """

    def __init__(
        self,
        limit: int | None = None,
        *,
        priority_of: Callable[[K, V], Priority] = lambda key, value: Priority(),
        size_of: Callable[[V], int] = lambda value: 1,
        on_evict: Callable[[K, V], object] = lambda key, value: None,
    ) -> None:
        self._limit = limit or MAX_REMEMBERED_PEERS
        self._priority_of = priority_of
        self._size_of = size_of
        self._on_evict = on_evict
        self._entries: dict[K, V] = {}
        self._sizes: dict[K, int] = {}
        self._total_size = 0

    def __setitem__(self, key: K, value: V) -> None:
        if key in self._entries:
            del self[key]
        self._entries[key] = value
        self._sizes[key] = size = self._size_of(value)
        self._total_size += size
        if self._total_size > self._limit:
            self._evict()

    def __delitem__(self, key: K) -> None:
        del self._entries[key]
        self._total_size -= self._sizes.pop(key)

    def _evict(self) -> None:
        used = Counter[Priority]()
        order: dict[K, tuple[float, int, int]] = {}
        for age, (key, value) in enumerate(reversed(self._entries.items())):
            priority = self._priority_of(key, value)
            order[key] = priority.rank, -used[priority], -age
            used[priority] += self._sizes[key]
        for key in sorted(order, key=order.__getitem__):
            if self._total_size <= self._limit - self._limit // _FREED_DIVISOR:
                return
            self._on_evict(key, self.pop(key))

    def __getitem__(self, key: K) -> V:
        return self._entries[key]

    def __iter__(self) -> Iterator[K]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    # The inherited versions of the methods below are several times slower, and each heartbeat calls them for each peer.

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    if not TYPE_CHECKING:  # the inherited signature has overloads

        def get(self, key, default=None):
            return self._entries.get(key, default)

    def items(self) -> ItemsView[K, V]:
        return self._entries.items()

    def values(self) -> ValuesView[V]:
        return self._entries.values()
