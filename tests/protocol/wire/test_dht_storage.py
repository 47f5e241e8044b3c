"""The limits of the records that a DHT node holds."""

from protocol.helpers.bounded_table import Priority, Rank
from protocol.wire.dht_storage import (
    MAX_BYTES_PER_KEY,
    MAX_ENTRIES_PER_KEY,
    MAX_TOTAL_BYTES,
    BoundedStorage,
    StoredRecord,
)
from protocol.wire.transport import MAX_VALUE_BYTES, DhtEntry


def stored(
    subkey: object,
    value: bytes = b"v",
    *,
    sent_at_s: float = 0.0,
    expires_at_s: float = 60.0,
    rank: Rank = Rank.TRUSTED,
) -> StoredRecord:
    entry = DhtEntry(subkey=str(subkey), value=value, expires_at_s=expires_at_s)
    return StoredRecord(entry, (sent_at_s, 0), lambda: Priority(rank, "forum"))


def values(storage: BoundedStorage, key: str) -> list[bytes]:
    return [record.entry.value for record in storage.get(key)]


def test_the_signed_version_orders_records_and_the_expiry_does_not() -> None:
    storage = BoundedStorage(lambda: 0.0)
    assert storage.put("k", stored("s", b"old", expires_at_s=120.0))
    assert storage.put("k", stored("s", b"new", sent_at_s=3.0, expires_at_s=108.0))
    assert not storage.put("k", stored("s", b"old", expires_at_s=120.0))
    assert values(storage, "k") == [b"new"]


def test_a_copy_with_an_early_expiry_does_not_shorten_the_life_of_a_record() -> None:
    now_s = 0.0
    storage = BoundedStorage(lambda: now_s)
    assert all(storage.put("k", stored("s", expires_at_s=at_s)) for at_s in (1.0, 60.0, 2.0))
    now_s = 59.0
    assert values(storage, "k") == [b"v"]


def test_after_a_wrong_clock_was_set_back_new_records_replace_the_old_ones() -> None:
    now_s = 3600.0
    storage = BoundedStorage(lambda: now_s)
    assert storage.put("k", stored("s", b"old", sent_at_s=3600.0, expires_at_s=3660.0))
    now_s = 0.0
    assert storage.get("k") == []
    assert storage.put("k", stored("s", b"new"))


def test_a_flood_stays_within_the_limits_and_displaces_no_better_peer() -> None:
    storage = BoundedStorage(lambda: 0.0)
    keys = ["many", "large", *map(str, range(MAX_TOTAL_BYTES // MAX_VALUE_BYTES + 500))]
    assert all(storage.put(key, stored("early", b"early", rank=Rank.VERIFIED)) for key in keys[:2])
    for number, key in enumerate(keys[2:]):
        for place, value in [("many", b"v"), ("large", bytes(4000)), (key, bytes(MAX_VALUE_BYTES))]:
            storage.put(place, stored(number, value, rank=Rank.CONNECTED))
    assert all(storage.put(key, stored("late", b"late", rank=Rank.VERIFIED)) for key in keys[:3])
    assert all({b"early", b"late"} <= {*values(storage, key)} for key in keys[:2])
    assert len(storage.get("many")) <= MAX_ENTRIES_PER_KEY
    assert sum(map(len, values(storage, "large"))) <= MAX_BYTES_PER_KEY
    assert sum(len(value) for key in keys for value in values(storage, key)) <= MAX_TOTAL_BYTES


def test_a_key_is_forgotten_with_its_last_record() -> None:
    now_s = 0.0
    storage = BoundedStorage(lambda: now_s)
    assert storage.put("old", stored("s"))
    now_s = 120.0
    assert storage.put("new", stored("s", expires_at_s=180.0))
    assert (list(storage._by_key), list(storage._all)) == (["new"], [("new", "s")])
