"""The limits of the records that a DHT node holds."""

import math
import time

import pytest

from protocol.libp2p.dht_storage import MAX_ENTRIES_PER_KEY, MAX_KEYS, BoundedStorage
from protocol.libp2p.hivemind import DHTID
from protocol.wire.slots import Member


def trusted_author(subkey: str, value: bytes) -> Member:
    return Member(invitation="friends", is_trusted=True)


def test_storage_keeps_the_newest_record_and_refuses_impossible_ones() -> None:
    storage, now_s = BoundedStorage(trusted_author), time.time()
    for expiry_s in (math.inf, -math.inf, math.nan, 0.0, 1e300):
        assert not storage.store_subkey(DHTID(1), "s", b"v", expiry_s)
    assert not storage.store(DHTID(1), b"a value without a subkey", now_s + 60)
    assert storage.get(DHTID(1)) is None
    assert storage.store_subkey(DHTID(1), "s", b"new", now_s + 60)
    assert not storage.store_subkey(DHTID(1), "s", b"old", now_s + 30)
    found = storage.get(DHTID(1))
    assert found is not None
    assert found.value.get("s") == (b"new", now_s + 60)


def test_after_a_wrong_clock_was_set_back_new_records_replace_the_old_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    storage, now_s = BoundedStorage(trusted_author), time.time()
    with monkeypatch.context() as patch:
        patch.setattr("protocol.libp2p.dht_storage.unix_time", lambda: now_s + 3600)
        assert storage.store_subkey(DHTID(1), "s", b"old", now_s + 3660)
    assert storage.get(DHTID(1)) is None
    assert storage.store_subkey(DHTID(1), "s", b"new", now_s + 60)


def test_when_the_storage_is_full_existing_records_can_still_be_updated() -> None:
    storage, now_s = BoundedStorage(trusted_author), time.time()
    honest = DHTID(7)
    assert storage.store_subkey(honest, "me", b"1", now_s + 60)
    kept = sum(storage.store_subkey(honest, f"sybil {n}", bytes(8), now_s + 60) for n in range(2000))
    assert kept == MAX_ENTRIES_PER_KEY - 1
    kept = sum(storage.store_subkey(DHTID(n), "x", bytes(4000), now_s + 60) for n in range(100, 5000))
    assert kept == MAX_KEYS - 1
    assert storage.store_subkey(honest, "me", b"2", now_s + 61)
    assert storage.total_bytes <= MAX_KEYS * 4000 + MAX_ENTRIES_PER_KEY * 8


def test_many_public_invitations_together_leave_room_for_trusted_peers() -> None:
    storage = BoundedStorage(lambda subkey, _: Member(invitation=subkey[0], is_trusted=subkey == "trusted"))
    soon_s = time.time() + 60
    for number in range(MAX_KEYS):
        subkey = f"{number % 8} {number}"
        storage.store_subkey(DHTID(1), subkey, b"v", soon_s)
        storage.store_subkey(DHTID(2), subkey, bytes(4000), soon_s)
        storage.store_subkey(DHTID(3 + number), subkey, b"v", soon_s)
    assert all(storage.store_subkey(DHTID(key), "trusted", bytes(4000), soon_s) for key in (1, 2, 10**6))


def test_an_author_is_forgotten_with_its_last_record(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = BoundedStorage(lambda *_: Member(invitation="forum", is_trusted=False))
    now_s = time.time()
    assert storage.store_subkey(DHTID(1), "s", b"v", now_s + 60)
    monkeypatch.setattr("protocol.libp2p.dht_storage.unix_time", lambda: now_s + 120)
    assert storage.get(DHTID(1)) is None
    assert storage.total_bytes == len(storage._bytes_of) == len(storage._keys_of) == 0
