"""The DHT records that this node holds for other peers.

This replaces hivemind's storage, which grows without limit, and in which a newer record may expire too early when an older
one is refused.
"""

import time
from collections.abc import Iterator

from protocol.libp2p.hivemind import (
    DHTID,
    DictionaryDHTValue,
    ValueWithExpiration,
)
from protocol.transport import MAX_TTL_S

MAX_KEYS = 1024
MAX_ENTRIES_PER_KEY = 512
MAX_BYTES_PER_KEY = 768 << 10
MAX_TOTAL_BYTES = 32 << 20


class BoundedStorage:
    """The records that this node holds, by key and subkey, within fixed limits. It has the methods that hivemind calls.

    Of two records under one subkey, the one that expires later is kept. When the storage is full, records with new keys
    or subkeys are refused, but existing records can still be replaced. So an attacker that fills the storage keeps new
    peers out for at most MAX_TTL_S, and cannot remove existing records.
    """

    def __init__(self) -> None:
        self._tables: dict[DHTID, dict[str, tuple[bytes, float]]] = {}
        self.total_bytes = 0
        self._next_sweep_s = 0.0

    def store(self, key: DHTID, value: bytes, expiration_time: float, subkey: object = None) -> bool:
        """Store a record with a subkey; records without one are refused."""
        return subkey is not None and self.store_subkey(key, subkey, value, expiration_time)

    def store_subkey(self, key: DHTID, subkey: object, value: bytes, expiration_time: float) -> bool:
        """Store a record if there is room and it expires later than the one it replaces; returns whether it was
        stored."""
        now_s = time.time()
        if not isinstance(subkey, str) or not now_s < expiration_time <= now_s + MAX_TTL_S:
            return False
        table = self._live_table(key)
        if not table:
            self._drop_expired(now_s)
            if len(self._tables) >= MAX_KEYS:
                return False
        old_value, old_expiry_s = table.get(subkey, (b"", 0.0))
        growth = len(value) - len(old_value)
        is_full = (
            (subkey not in table and len(table) >= MAX_ENTRIES_PER_KEY)
            or sum(len(other) for other, _ in table.values()) + growth > MAX_BYTES_PER_KEY
            or self.total_bytes + growth > MAX_TOTAL_BYTES
        )
        if is_full or expiration_time <= old_expiry_s:
            return False
        self._tables.setdefault(key, table)[subkey] = value, expiration_time
        self.total_bytes += growth
        return True

    def get(self, key: DHTID) -> ValueWithExpiration | None:
        """All unexpired records under `key`, as a new dictionary of hivemind's type."""
        table = self._live_table(key)
        if not table:
            return None
        dictionary = DictionaryDHTValue()
        for subkey, (value, expires_at_s) in table.items():
            dictionary.store(subkey, value, expires_at_s)
        return ValueWithExpiration(dictionary, dictionary.latest_expiration_time)

    def items(self) -> Iterator[tuple[DHTID, ValueWithExpiration]]:
        """All keys with their unexpired records."""
        for key in list(self._tables):
            if (found := self.get(key)) is not None:
                yield key, found

    def _live_table(self, key: DHTID) -> dict[str, tuple[bytes, float]]:
        """The unexpired records under `key`. If there are none, the empty dictionary is not part of the storage.

        Records that expire too late are dropped too: our clock was wrong when they came.
        """
        table = self._tables.get(key)
        if table is None:
            return {}
        now_s = time.time()
        for subkey in [name for name, (_, at_s) in table.items() if not now_s < at_s <= now_s + MAX_TTL_S]:
            self.total_bytes -= len(table.pop(subkey)[0])
        if not table:
            del self._tables[key]
        return table

    def _drop_expired(self, now_s: float) -> None:
        """Drop all expired records. Does so at most once per second, so that a flood of new keys costs little time."""
        if now_s >= self._next_sweep_s:
            self._next_sweep_s = now_s + 1.0
            for key in list(self._tables):
                self._live_table(key)
