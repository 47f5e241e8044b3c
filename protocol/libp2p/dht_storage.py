"""The DHT records that this node holds for other peers.

This replaces hivemind's storage, which grows without limit, and in which a newer record may expire too early when an older
one is refused.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from protocol.deadlines import MAX_TTL_S
from protocol.helpers.steady_clock import unix_time
from protocol.libp2p.hivemind import (
    DHTID,
    DictionaryDHTValue,
    ValueWithExpiration,
)
from protocol.wire.slots import Member

MAX_KEYS = 1024
MAX_ENTRIES_PER_KEY = 512
MAX_BYTES_PER_KEY = 768 << 10
MAX_TOTAL_BYTES = 32 << 20
PUBLIC_FRACTION = 1 / 4
"""The part of each of these limits that the peers of one public invitation may use."""
ALL_PUBLIC_FRACTION = 3 / 4
_ALL_PUBLIC = ""
"""Counted like an invitation."""


class _Stored(NamedTuple):
    value: bytes
    expires_at_s: float
    accounts: tuple[str, ...]
    """The invitation of a public peer and _ALL_PUBLIC; empty for a trusted peer."""


class BoundedStorage:
    """The records that this node holds, by key and subkey, within fixed limits. It has the methods that hivemind calls.

    Of two records under one subkey, the one that expires later is kept. When the storage is full, records with new keys
    or subkeys are refused, but existing records can still be replaced. Public invitations can fill only a part of the
    storage, and no peer can remove existing records.

    Args:
        author_of: given a record's subkey and value, returns the member that has signed it; None refuses the record.
    """

    def __init__(self, author_of: Callable[[str, bytes], Member | None]) -> None:
        self._author_of = author_of
        self._tables: dict[DHTID, dict[str, _Stored]] = {}
        self._bytes_of: Counter[str] = Counter()
        self._keys_of: dict[str, Counter[DHTID]] = {}
        """For each account, its number of records under each key."""
        self.total_bytes = 0
        self._next_sweep_s = 0.0

    def store(self, key: DHTID, value: bytes, expiration_time: float, subkey: object = None) -> bool:
        """Store a record with a subkey; records without one are refused."""
        return subkey is not None and self.store_subkey(key, subkey, value, expiration_time)

    def store_subkey(self, key: DHTID, subkey: object, value: bytes, expiration_time: float) -> bool:
        """Store a record if there is room and it expires later than the one it replaces; returns whether it was
        stored."""
        now_s = unix_time()
        if not isinstance(subkey, str) or not now_s < expiration_time <= now_s + MAX_TTL_S:
            return False
        if (author := self._author_of(subkey, value)) is None:
            return False
        self._drop_expired(now_s)
        table = self._live_table(key)
        old = table.get(subkey)
        if old is not None and expiration_time <= old.expires_at_s:
            return False
        others = [stored for name, stored in table.items() if name != subkey]
        growth = len(value) - (0 if old is None else len(old.value))
        num_keys = len(self._tables) + (not table)
        if not _fits(others, value, num_keys=num_keys, total_bytes=self.total_bytes + growth):
            return False
        fractions = {} if author.is_trusted else {author.invitation: PUBLIC_FRACTION, _ALL_PUBLIC: ALL_PUBLIC_FRACTION}
        for account, fraction in fractions.items():
            alike = [stored for stored in others if account in stored.accounts]
            keys = self._keys_of.get(account, Counter())
            own_bytes = self._bytes_of[account] + growth
            if not _fits(
                alike, value, num_keys=len(keys) + (key not in keys), total_bytes=own_bytes, fraction=fraction
            ):
                return False
        if old is not None:
            self._count(key, old, -1)
        new = self._tables.setdefault(key, table)[subkey] = _Stored(value, expiration_time, tuple(fractions))
        self._count(key, new, 1)
        return True

    def _count(self, key: DHTID, stored: _Stored, sign: int) -> None:
        self.total_bytes += sign * len(stored.value)
        for account in stored.accounts:
            self._bytes_of[account] += sign * len(stored.value)
            keys = self._keys_of.setdefault(account, Counter())
            keys[key] += sign
            if not keys[key]:
                del keys[key]
            if not keys:
                del self._keys_of[account], self._bytes_of[account]

    def get(self, key: DHTID) -> ValueWithExpiration | None:
        """All unexpired records under `key`, as a new dictionary of hivemind's type."""
        table = self._live_table(key)
        if not table:
            return None
        dictionary = DictionaryDHTValue()
        for subkey, (value, expires_at_s, _) in table.items():
            dictionary.store(subkey, value, expires_at_s)
        return ValueWithExpiration(dictionary, dictionary.latest_expiration_time)

    def items(self) -> Iterator[tuple[DHTID, ValueWithExpiration]]:
        """All keys with their unexpired records."""
        for key in list(self._tables):
            if (found := self.get(key)) is not None:
                yield key, found

    def _live_table(self, key: DHTID) -> dict[str, _Stored]:
        """The unexpired records under `key`. If there are none, the empty dictionary is not part of the storage.

        Records that expire too late are dropped too: our clock was wrong when they came.
        """
        table = self._tables.get(key)
        if table is None:
            return {}
        now_s = unix_time()
        for subkey in [name for name, (_, at_s, _) in table.items() if not now_s < at_s <= now_s + MAX_TTL_S]:
            self._count(key, table.pop(subkey), -1)
        if not table:
            del self._tables[key]
        return table

    def _drop_expired(self, now_s: float) -> None:
        """Drop all expired records. Does so at most once per second, so that a flood of new keys costs little time."""
        if now_s >= self._next_sweep_s:
            self._next_sweep_s = now_s + 1.0
            for key in list(self._tables):
                self._live_table(key)


def _fits(others: list[_Stored], value: bytes, *, num_keys: int, total_bytes: int, fraction: float = 1.0) -> bool:
    """Whether `value` fits beside the other records of its key, within a fraction of the limits. `num_keys` and `total_bytes`
    already include it."""
    return (
        len(others) < fraction * MAX_ENTRIES_PER_KEY
        and sum(len(stored.value) for stored in others) + len(value) <= fraction * MAX_BYTES_PER_KEY
        and num_keys <= fraction * MAX_KEYS
        and total_bytes <= fraction * MAX_TOTAL_BYTES
    )
