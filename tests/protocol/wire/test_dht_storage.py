"""The limits of the records that a DHT node holds."""

from protocol.wire.dht_storage import MAX_BYTES_PER_KEY, MAX_ENTRIES_PER_KEY, MAX_KEYS, BoundedStorage
from protocol.wire.slots import Member
from protocol.wire.transport import DhtEntry

TRUSTED = Member(invitation="friends", is_trusted=True)
PUBLIC = [Member(invitation=f"forum {number}", is_trusted=False) for number in range(8)]


def entry(subkey: object, value: bytes = b"v", expires_at_s: float = 60.0) -> DhtEntry:
    return DhtEntry(subkey=str(subkey), value=value, expires_at_s=expires_at_s)


def flood(storage: BoundedStorage, *, is_verified: bool) -> None:
    for number in range(MAX_KEYS):
        for key, value in [("many", b"v"), ("large", bytes(4000)), (str(number), b"v")]:
            storage.put(key, entry(number, value), peer=str(number), member=PUBLIC[number % 8], is_verified=is_verified)


def test_storage_keeps_the_newest_record() -> None:
    storage = BoundedStorage(lambda: 0.0)
    assert storage.put("k", entry("s", b"new"), peer="s", member=TRUSTED)
    assert not storage.put("k", entry("s", b"old", 30.0), peer="s", member=TRUSTED)
    assert storage.get("k") == [entry("s", b"new")]


def test_after_a_wrong_clock_was_set_back_new_records_replace_the_old_ones() -> None:
    now_s = 3600.0
    storage = BoundedStorage(lambda: now_s)
    assert storage.put("k", entry("s", b"old", 3660.0), peer="s", member=TRUSTED)
    now_s = 0.0
    assert storage.get("k") == []
    assert storage.put("k", entry("s", b"new"), peer="s", member=TRUSTED)


def test_when_the_storage_is_full_existing_records_can_still_be_updated() -> None:
    storage = BoundedStorage(lambda: 0.0)
    assert (
        sum(storage.put("k", entry(number), peer="s", member=TRUSTED) for number in range(2000)) == MAX_ENTRIES_PER_KEY
    )
    assert sum(storage.put(str(number), entry("s"), peer="s", member=TRUSTED) for number in range(2000)) == MAX_KEYS - 1
    assert storage.put("k", entry(0, b"longer", 61.0), peer="s", member=TRUSTED)


def test_a_newer_record_that_does_not_fit_leaves_the_old_one() -> None:
    storage = BoundedStorage(lambda: 0.0)
    assert storage.put("k", entry("s"), peer="s", member=TRUSTED)
    assert not storage.put("k", entry("s", bytes(MAX_BYTES_PER_KEY + 1), 61.0), peer="s", member=TRUSTED)
    assert storage.get("k") == [entry("s")]


def test_many_public_invitations_together_leave_room_for_trusted_peers() -> None:
    storage = BoundedStorage(lambda: 0.0)
    flood(storage, is_verified=True)
    assert all(storage.put(key, entry("s", bytes(4000)), peer="s", member=TRUSTED) for key in ("many", "large", "new"))


def test_unverified_keys_leave_room_for_the_verified_peers_of_their_invitation() -> None:
    storage = BoundedStorage(lambda: 0.0)
    flood(storage, is_verified=False)
    for key in ("many", "large", "new"):
        assert not storage.put(key, entry("s", bytes(4000)), peer="s", member=PUBLIC[0])
        assert storage.put(key, entry("s", bytes(4000)), peer="s", member=PUBLIC[0], is_verified=True)


def test_an_author_is_forgotten_with_its_last_record() -> None:
    now_s = 0.0
    storage = BoundedStorage(lambda: now_s)
    assert storage.put("old", entry("s"), peer="s", member=PUBLIC[0])
    now_s = 120.0
    assert storage.put("new", entry("s", expires_at_s=180.0), peer="s", member=TRUSTED)
    assert (list(storage._tables), list(storage._usage)) == (["new"], ["all"])
