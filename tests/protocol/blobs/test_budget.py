"""The stores of a run stay within one budget, whichever way a blob arrives."""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from pathlib import Path

import pytest

from protocol.blobs.budget import FILE_OVERHEAD_BYTES
from protocol.blobs.store import LEAF_BYTES, BlobStore, PartialBlob
from protocol.errors import UserError
from protocol.identity import BlobId
from tests.protocol.full_disk import folder_bytes
from tests.protocol.samples import leaves_of, virtual

MAX_BYTES = 3.5 * LEAF_BYTES
Writer = Callable[[BlobStore, bytes], BlobId]


@pytest.fixture
def limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BlobStore:
    """Has room for three blobs of `content`."""
    monkeypatch.setattr("protocol.blobs.budget.EVICTION_STEP_BYTES", 0)
    store = BlobStore(tmp_path / "limited")
    store.budget.limit_to(MAX_BYTES)
    return store


def content(number: int) -> bytes:
    return bytes([number]) * LEAF_BYTES


def begin_download(store: BlobStore, data: bytes) -> BlobId:
    with closing(PartialBlob(store, leaves_of(data))) as partial:
        partial.open()
    return partial.leaves.blob


def put_in_chunks(store: BlobStore, data: bytes) -> BlobId:
    return store.put_chunks(data[start : start + 100_000] for start in range(0, len(data), 100_000))


def take_from_other(store: BlobStore, data: bytes) -> BlobId:
    other = BlobStore(store.root.with_name("other"))
    blob = other.put(data)
    store.take_from(other, blob)
    return blob


def fill(store: BlobStore, write: Writer = BlobStore.put) -> list[BlobId]:
    """Three blobs, oldest first."""
    blobs = [write(store, content(number)) for number in range(3)]
    for time_s, blob in enumerate(blobs):
        os.utime(store.path(blob) if store.has(blob) else store.partial_path(blob), (time_s, time_s))
    return blobs


every_writer = pytest.mark.parametrize("write", [BlobStore.put, put_in_chunks, begin_download, take_from_other])


@every_writer
def test_the_oldest_blob_without_a_pin_makes_room(limited: BlobStore, write: Writer) -> None:
    pinned, old, newer = fill(limited)
    limited.pinned = {pinned}
    new = write(limited, content(3))
    assert set(limited.files({pinned, old, newer, new})) == {pinned, newer, new}
    assert folder_bytes(limited.root) <= MAX_BYTES


@every_writer
def test_a_write_fails_if_only_pinned_blobs_are_left(limited: BlobStore, write: Writer) -> None:
    limited.pinned = blobs = fill(limited)
    files = set(limited.root.iterdir())
    with pytest.raises(UserError, match="more disk space than was stated"):
        write(limited, content(3))
    assert set(limited.root.iterdir()) == files
    limited.remove(blobs[0])
    assert limited.files({write(limited, content(3))})


def test_a_download_that_can_never_fit_evicts_nothing(limited: BlobStore) -> None:
    blobs = fill(limited)
    with pytest.raises(UserError, match="more disk space than was stated"):
        begin_download(limited, 4 * content(3))
    assert limited.blobs() == sorted(blobs)


@virtual
async def test_a_partial_blob_is_evicted_despite_its_pin_unless_it_is_being_fetched(limited: BlobStore) -> None:
    limited.pinned = blobs = fill(limited, begin_download)
    async with limited.fetch_locks[blobs[0]]:
        limited.put(content(3))
    assert set(limited.files(blobs)) == {blobs[0], blobs[2]}


def test_continuing_a_download_needs_no_more_room(limited: BlobStore) -> None:
    blobs = fill(limited, begin_download)
    begin_download(limited, content(2))
    assert set(limited.files(blobs)) == set(blobs)


def test_a_partial_blob_that_is_evicted_while_its_download_waits_for_the_budget_counts_again(
    limited: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(limited, begin_download)
    room_for = limited.budget.room_for

    def after_another_writer(num_bytes: int, *, is_new_file: bool = False) -> AbstractContextManager[None]:
        monkeypatch.setattr(limited.budget, "room_for", room_for)
        limited.put(content(3))
        return room_for(num_bytes, is_new_file=is_new_file)

    monkeypatch.setattr(limited.budget, "room_for", after_another_writer)
    begin_download(limited, content(0))
    assert sum(file.stat().st_size for file in limited.root.iterdir()) <= MAX_BYTES


def test_the_files_of_an_earlier_session_in_another_store_count(limited: BlobStore, tmp_path: Path) -> None:
    limited.put(b"the budget has listed the folders")
    blobs = fill(BlobStore(tmp_path / "stage"))
    stage = BlobStore(tmp_path / "stage", budget=limited.budget)
    limited.put(content(3))
    assert stage.blobs() == sorted(blobs[1:])


def test_tiny_blobs_count_with_their_overhead(limited: BlobStore) -> None:
    limited.budget.limit_to(3.5 * FILE_OVERHEAD_BYTES)
    for number in range(10):
        limited.put(bytes([number]))
    assert len(limited.blobs()) == 3


def test_room_for_another_process_stays_free(limited: BlobStore) -> None:
    fill(limited)
    with limited.budget.reserving(lambda: 2 * LEAF_BYTES):
        assert len(limited.blobs()) == 1
        assert [limited.put(content(3))] == limited.blobs()
    limited.put(content(4))
    assert len(limited.blobs()) == 2
