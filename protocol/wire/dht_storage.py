"""The DHT records that a node has: those that it holds for other peers, and those that it has read.

Of two records under one subkey, the one with the higher signed version is kept. The expiry is not signed, so it decides
nothing but the lifetime. Each key has a `BoundedTable`, because its records must fit into one reply. So has the whole storage.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from protocol.deadlines import MAX_TTL_S
from protocol.helpers.bounded_table import BoundedTable, Priority
from protocol.wire.transport import DhtEntry, RecordVersion

MAX_ENTRIES_PER_KEY = 512
MAX_BYTES_PER_KEY = 768 << 10
MAX_TOTAL_BYTES = 32 << 20


class StoredRecord(NamedTuple):
    """A checked record. `priority` returns that of its author."""

    entry: DhtEntry
    version: RecordVersion
    priority: Callable[[], Priority]


class BoundedStorage:
    """Records by key and subkey, within fixed limits."""

    def __init__(self, unix_time: Callable[[], float]) -> None:
        self._unix_time = unix_time
        self._by_key: dict[str, BoundedTable[str, StoredRecord]] = {}
        self._all = BoundedTable[tuple[str, str], StoredRecord](
            MAX_TOTAL_BYTES, priority_of=_priority, size_of=_size, on_evict=lambda place, _: self._remove(*place)
        )
        self._swept_at_s = -math.inf

    def put(self, key: str, record: StoredRecord) -> bool:
        """Store a record unless there is a newer one; returns whether the storage now has this version."""
        self._drop_expired()
        subkey = record.entry.subkey
        old = self._all.get((key, subkey))
        if old is not None and (record.version, record.entry.expires_at_s) <= (old.version, old.entry.expires_at_s):
            return record.version == old.version
        if key not in self._by_key:
            self._by_key[key] = BoundedTable(
                MAX_BYTES_PER_KEY,
                priority_of=_priority,
                size_of=_size,
                on_evict=lambda gone, _: self._remove(key, gone),
            )
        table = self._by_key[key]
        table[subkey] = record
        if subkey in table:
            self._all[key, subkey] = record
        return subkey in table

    def get(self, key: str) -> list[StoredRecord]:
        """The unexpired records under `key`."""
        now_s = self._unix_time()
        records = self._by_key[key].values() if key in self._by_key else ()
        return [record for record in records if _is_live(record.entry, now_s)]

    def _remove(self, key: str, subkey: str) -> None:
        self._all.pop((key, subkey), None)
        self._by_key[key].pop(subkey, None)
        if not self._by_key[key]:
            del self._by_key[key]

    def _drop_expired(self) -> None:
        """At most once per second, so that a flood of records costs little time."""
        now_s = self._unix_time()
        if abs(now_s - self._swept_at_s) >= 1.0:
            self._swept_at_s = now_s
            for place in [place for place, record in self._all.items() if not _is_live(record.entry, now_s)]:
                self._remove(*place)


def _priority(_place: object, record: StoredRecord) -> Priority:
    return record.priority()


def _size(record: StoredRecord) -> int:
    """Small records count as larger ones, so that the limit on bytes also limits their number."""
    return max(len(record.entry.value), MAX_BYTES_PER_KEY // MAX_ENTRIES_PER_KEY)


def _is_live(entry: DhtEntry, now_s: float) -> bool:
    """If a record expires too late, our clock was wrong when it came."""
    return now_s < entry.expires_at_s <= now_s + MAX_TTL_S
