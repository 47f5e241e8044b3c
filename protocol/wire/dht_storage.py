"""The DHT records that a node has: those that it holds for other peers, and those that it has read.

Of two records under one subkey, the one that expires later is kept. When the storage is full, records with new keys or
subkeys are refused, and no peer can remove existing records. Public peers can fill only a part of the storage. Verified
peers do not count towards their invitation's part, because an attacker may use the same invitation.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from protocol.deadlines import MAX_TTL_S
from protocol.wire.slots import Member
from protocol.wire.transport import DhtEntry

MAX_KEYS = 1024
MAX_ENTRIES_PER_KEY = 512
MAX_BYTES_PER_KEY = 768 << 10
MAX_TOTAL_BYTES = 32 << 20
_PUBLIC_FRACTION = 3 / 4
"""The part of each of these limits that all public peers together may use."""
_UNVERIFIED_FRACTION = 5 / 8
_INVITATION_FRACTION = 1 / 4
"""The part of the storage for the unverified peers of one public invitation."""
_PEER_FRACTION = 1 / 16
"""The part of the storage for one verified peer."""


@dataclass(slots=True)
class _Usage:
    """What the records of one account take."""

    entries_by_key: Counter[str] = field(default_factory=Counter)
    bytes_by_key: Counter[str] = field(default_factory=Counter)
    total_bytes: int = 0

    def add(self, key: str, *, num_entries: int, num_bytes: int) -> None:
        self.entries_by_key[key] += num_entries
        self.bytes_by_key[key] += num_bytes
        self.total_bytes += num_bytes
        if not self.entries_by_key[key]:
            del self.entries_by_key[key], self.bytes_by_key[key]

    def is_within(self, fraction: float, *, key: str) -> bool:
        return (
            self.entries_by_key[key] <= fraction * MAX_ENTRIES_PER_KEY
            and self.bytes_by_key[key] <= fraction * MAX_BYTES_PER_KEY
            and len(self.entries_by_key) <= fraction * MAX_KEYS
            and self.total_bytes <= fraction * MAX_TOTAL_BYTES
        )


_Stored = tuple[DhtEntry, Mapping[str, float]]
"""A record, and the accounts that it counts towards, each with its part of the limits."""


class BoundedStorage:
    """Records by key and subkey, within fixed limits."""

    def __init__(self, unix_time: Callable[[], float]) -> None:
        self._unix_time = unix_time
        self._tables: dict[str, dict[str, _Stored]] = {}
        self._usage: defaultdict[str, _Usage] = defaultdict(_Usage)
        self._swept_at_s = -math.inf

    def put(self, key: str, entry: DhtEntry, *, peer: str, member: Member, is_verified: bool = False) -> bool:
        """Store a checked record if there is room and no newer one; returns whether the storage now has it.

        `peer`, `member` and `is_verified` describe the peer towards whose limits it counts.
        """
        self._drop_expired()
        old = self._tables.get(key, {}).get(entry.subkey)
        if old is not None and entry.expires_at_s <= old[0].expires_at_s:
            return entry == old[0]
        accounts = {"all": 1.0}
        if not member.is_trusted:
            accounts["public"] = _PUBLIC_FRACTION
            if is_verified:
                accounts[f"peer {peer}"] = _PEER_FRACTION
            else:
                accounts |= {"unverified": _UNVERIFIED_FRACTION, member.invitation: _INVITATION_FRACTION}
        if old is not None and len(old[0].value) == len(entry.value) and old[1] == accounts:
            self._tables[key][entry.subkey] = entry, accounts
            return True
        self._set(key, entry.subkey, (entry, accounts))
        fits = all(self._usage[account].is_within(fraction, key=key) for account, fraction in accounts.items())
        if not fits:
            self._set(key, entry.subkey, old)
        return fits

    def get(self, key: str) -> list[DhtEntry]:
        """The unexpired records under `key`."""
        now_s = self._unix_time()
        return [entry for entry, _ in self._tables.get(key, {}).values() if _is_live(entry, now_s)]

    def _set(self, key: str, subkey: str, new: _Stored | None) -> None:
        table = self._tables.setdefault(key, {})
        if subkey in table:
            self._count(key, table[subkey], -1)
        if new is not None:
            table[subkey] = new
            self._count(key, new, 1)
        elif len(table) > 1:
            del table[subkey]
        else:
            del self._tables[key]

    def _count(self, key: str, stored: _Stored, sign: int) -> None:
        entry, accounts = stored
        for account in accounts:
            usage = self._usage[account]
            usage.add(key, num_entries=sign, num_bytes=sign * len(entry.value))
            if not usage.entries_by_key:
                del self._usage[account]

    def _drop_expired(self) -> None:
        """At most once per second, so that a flood of records costs little time."""
        now_s = self._unix_time()
        if abs(now_s - self._swept_at_s) >= 1.0:
            self._swept_at_s = now_s
            for key, table in list(self._tables.items()):
                for subkey in [subkey for subkey, (entry, _) in table.items() if not _is_live(entry, now_s)]:
                    self._set(key, subkey, None)


def _is_live(entry: DhtEntry, now_s: float) -> bool:
    """If a record expires too late, our clock was wrong when it came."""
    return now_s < entry.expires_at_s <= now_s + MAX_TTL_S
