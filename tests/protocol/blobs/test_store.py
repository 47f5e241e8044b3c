"""Blob ids, and the store that keeps blobs on disk."""

import hashlib
import io
import os
import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.blobs.store import (
    HASH_BYTES,
    LEAF_BYTES,
    BlobDamagedError,
    BlobStore,
    LeafList,
    PartialBlob,
    leaf_hash,
    num_leaves,
    parse_blob_id,
)
from protocol.errors import ProtocolError, UserError
from protocol.identity import BlobId
from tests.protocol.full_disk import largest_file
from tests.protocol.samples import fuzz, leaves_of


def some_bytes(num_bytes: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(num_bytes)


def sha(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def test_a_blob_id_is_the_documented_tree_hash() -> None:
    parts = [some_bytes(LEAF_BYTES, 1), some_bytes(LEAF_BYTES, 2), some_bytes(7, 3)]
    a, b, c = (sha(b"\0" + part) for part in parts)
    top = sha(b"\1" + sha(b"\1" + a + b) + c)
    assert LeafList.of_leaves(parts).blob == sha(b"\2" + (2 * LEAF_BYTES + 7).to_bytes(8) + top).hex()
    whole = b"".join(parts)
    assert LeafList.of_leaves([whole[:5], b"", whole[5:-9], whole[-9:]]) == LeafList.of_leaves(parts)
    assert leaves_of(b"").blob == sha(b"\2" + bytes(8) + sha(b"\0")).hex()
    assert [num_leaves(size) for size in (0, 1, LEAF_BYTES, LEAF_BYTES + 1)] == [1, 1, 1, 2]


@fuzz
@given(count=st.integers(1, 40), seed=st.integers(0, 2**32))
def test_a_blob_id_depends_on_every_leaf_and_the_size(count: int, seed: int) -> None:
    rng = random.Random(seed)
    hashes = rng.randbytes(HASH_BYTES * count)
    size_bytes = count * LEAF_BYTES - rng.randrange(1, LEAF_BYTES)
    blob = LeafList(size_bytes=size_bytes, hashes=hashes).blob
    changed = bytearray(hashes)
    changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    assert LeafList.checked(blob, size_bytes=size_bytes, hashes=hashes).blob == blob
    for other_size, other in ((size_bytes, bytes(changed)), (size_bytes + 1, hashes), (-1, hashes), (2**70, hashes)):
        with pytest.raises(ProtocolError):
            LeafList.checked(blob, size_bytes=other_size, hashes=other)


@pytest.mark.parametrize(
    "text",
    ["", "../../etc/passwd", "a" * 63, "A" * 64, "a" * 64 + "\n", "../" + "a" * 61, "a" * 63 + "/", "٠" * 64, "a" * 65],
)
def test_text_that_is_no_blob_id_is_refused_by_every_method(store: BlobStore, text: str) -> None:
    for method in (parse_blob_id, store.path, store.partial_path, store.has, store.read, store.remove, store.leaves):
        with pytest.raises(ValueError, match="64 lower-case"):
            method(BlobId(text))


@pytest.mark.parametrize("size_bytes", [0, 1, LEAF_BYTES - 1, LEAF_BYTES, LEAF_BYTES + 1, 3 * LEAF_BYTES + 17])
def test_a_stored_blob_can_be_read_and_removed(store: BlobStore, size_bytes: int) -> None:
    data = some_bytes(size_bytes)
    blob = store.put(data)
    assert blob == leaves_of(data).blob == store.put(memoryview(data))
    assert store.has(blob)
    assert store.read(blob) == data
    assert store.leaves(blob) == leaves_of(data)
    assert store.blobs() == [blob]
    assert {path.name for path in store.root.iterdir()} - {f"{blob}.checked"} == {blob, f"{blob}.leaves"}
    store.remove(blob)
    store.remove(blob)
    assert not list(store.root.iterdir())
    for method in (store.read, store.leaves):
        with pytest.raises(BlobDamagedError, match=r"^blob \w{12}… is not in .*; fetch it first$"):
            method(blob)


@pytest.mark.parametrize("damage", ["flip", "truncate", "extend"])
@pytest.mark.expects_warning("was damaged; it is not used")
def test_a_damaged_blob_is_detected_and_repaired_by_replacing_one_leaf(store: BlobStore, damage: str) -> None:
    data = some_bytes(3 * LEAF_BYTES)
    blob = store.put(data)
    leaves = store.leaves(blob)
    with store.path(blob).open("r+b") as file:
        if damage == "flip":
            file.seek(LEAF_BYTES + 5)
            file.write(bytes([data[LEAF_BYTES + 5] ^ 4]))
        else:
            file.truncate(2 * LEAF_BYTES + 9 if damage == "truncate" else 3 * LEAF_BYTES + 9)
    assert store.read_leaf(blob, leaves, 0) == data[:LEAF_BYTES]
    with pytest.raises(BlobDamagedError, match="damaged on disk"):
        store.read(blob) if damage != "flip" else store.read_leaf(blob, leaves, 1)
    assert not store.has(blob)
    with closing(PartialBlob(store, leaves)) as partial:
        partial.open()
        assert partial.missing == {"flip": {1}, "truncate": {2}, "extend": set()}[damage]
        for index in list(partial.missing):
            assert partial.write(index, data[index * LEAF_BYTES : (index + 1) * LEAF_BYTES])
        store.finish(partial)
    assert store.read(blob) == data


@pytest.mark.parametrize("content", [None, b"", b"x" * 64, b"x" * 33])
@pytest.mark.expects_warning("leaves was damaged")
def test_a_missing_or_wrong_leaf_list_is_computed_again(store: BlobStore, content: bytes | None) -> None:
    data = some_bytes(LEAF_BYTES + 1)
    blob = store.put(data)
    path = store.root / f"{blob}.leaves"
    path.unlink() if content is None else path.write_bytes(content)
    assert store.leaves(blob) == leaves_of(data)
    assert path.read_bytes() == leaves_of(data).hashes
    path.unlink()
    path.mkdir()  # a list that cannot be read
    assert store.leaves(blob) == leaves_of(data)


def test_a_full_disk_gives_a_one_line_error_and_changes_nothing(store: BlobStore, tmp_path: Path) -> None:
    blob = store.put(b"small")
    with largest_file(LEAF_BYTES), pytest.raises(UserError, match=r"^cannot keep a blob in .*; free space") as caught:
        store.put(some_bytes(2 * LEAF_BYTES))
    assert "\n" not in str(caught.value)
    assert [path.name for path in sorted(store.root.iterdir())] == [blob, f"{blob}.leaves"]
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(UserError, match=r"^cannot keep blobs in "):
        BlobStore(tmp_path / "file" / "blobs")


def test_the_folder_is_private_and_temporary_files_of_a_crash_are_removed(tmp_path: Path) -> None:
    old = os.umask(0)
    try:
        store = BlobStore(tmp_path / "blobs")
    finally:
        os.umask(old)
    assert store.root.stat().st_mode & 0o777 == 0o700
    blob, partial = store.put(b"kept"), store.partial_path(leaves_of(b"other").blob)
    (store.root / "0123.tmp").write_bytes(b"left by a crash")
    partial.write_bytes(b"other")
    store.remove_leftovers()
    assert store.blobs() == [blob]
    assert sorted(store.root.iterdir()) == sorted([store.path(blob), store.root / f"{blob}.leaves", partial])


def test_a_blob_can_be_written_and_read_while_other_processes_use_the_store(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    fsync = os.fsync

    def open_store_first(descriptor: int) -> None:
        BlobStore(store.root)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", open_store_first)
    blob = store.put(b"snapshot")
    mapped = store.mapped(blob)
    BlobStore(store.root).remove(blob)
    assert bytes(mapped) == b"snapshot"
    with pytest.raises(BlobDamagedError, match="fetch it first"):
        store.mapped(blob)


def test_a_partial_blob_keeps_only_correct_leaves_and_finds_them_again(store: BlobStore) -> None:
    data = some_bytes(3 * LEAF_BYTES) + bytes(LEAF_BYTES) + b"end"
    leaves = leaves_of(data)
    with closing(PartialBlob(store, leaves)) as partial:
        partial.open()
        assert partial.missing == {0, 1, 2, 3, 4}
        assert not partial.write(1, data[:LEAF_BYTES])
        assert not partial.write(4, b"end\0")
        assert partial.write(4, b"end")
        assert partial.write(2, data[2 * LEAF_BYTES : 3 * LEAF_BYTES])
    with closing(PartialBlob(store, leaves)) as partial:
        partial.open()
        assert partial.missing == {0, 1}, "leaf 3 is all zeros, as are parts of the file that were never written"
    assert not store.has(leaves.blob)


def test_a_leaf_that_could_not_be_written_completely_counts_as_missing(store: BlobStore) -> None:
    data = some_bytes(2 * LEAF_BYTES)
    leaves = leaves_of(data)
    failing = PartialBlob(store, leaves)
    with closing(failing), largest_file(LEAF_BYTES), pytest.raises(UserError, match=r"^cannot keep a blob"):
        failing.open()
    with closing(PartialBlob(store, leaves)) as partial:
        partial.open()
        with largest_file(LEAF_BYTES + 4096), pytest.raises(UserError, match=r"^cannot keep a blob"):
            partial.write(1, data[LEAF_BYTES:])
        assert partial.missing == {0, 1}
        assert partial.write(1, data[LEAF_BYTES:])


def test_a_write_after_closing_does_not_reach_another_file(store: BlobStore, tmp_path: Path) -> None:
    leaves = leaves_of(b"data")
    partial = PartialBlob(store, leaves)
    partial.open()
    partial.close()
    with (tmp_path / "other").open("w+b") as other:  # gets the same file descriptor
        partial.write(0, b"data")
        partial.open()
        partial.close()
        assert other.read() == b""
    assert partial.missing == {0}


def test_a_symbolic_link_in_place_of_a_partial_blob_is_not_followed(store: BlobStore, tmp_path: Path) -> None:
    leaves = leaves_of(b"data")
    (tmp_path / "target").write_bytes(b"precious")
    store.partial_path(leaves.blob).symlink_to(tmp_path / "target")
    with pytest.raises(UserError):
        PartialBlob(store, leaves).open()
    assert (tmp_path / "target").read_bytes() == b"precious"


@pytest.mark.expects_warning("was damaged")
@pytest.mark.parametrize("sizes", [(), (5,), (LEAF_BYTES,), (3, 2 * LEAF_BYTES, 0, LEAF_BYTES - 3, 1)])
def test_a_blob_can_be_written_in_chunks_and_read_without_a_copy(tmp_path: Path, sizes: tuple[int, ...]) -> None:
    chunks = [bytes([number]) * size for number, size in enumerate(sizes)]
    store = BlobStore(tmp_path / "chunks")
    blob = store.put_chunks(chunks)
    assert blob == BlobStore(tmp_path / "whole").put(b"".join(chunks))
    assert store.mapped(blob) == b"".join(chunks)
    store.path(blob).write_bytes(b"damaged")
    with pytest.raises(BlobDamagedError):
        store.mapped(blob)


@pytest.mark.parametrize("size_bytes", [4 * LEAF_BYTES, 9 * LEAF_BYTES, 9 * LEAF_BYTES + 1])
def test_threads_give_the_same_hashes_even_if_the_source_reuses_its_buffer(size_bytes: int) -> None:
    data = some_bytes(size_bytes)
    buffer = bytearray(3 * LEAF_BYTES // 2)

    def chunks() -> Iterator[memoryview]:
        file = io.BytesIO(data)
        while num_bytes := file.readinto(buffer):
            yield memoryview(buffer)[:num_bytes]

    expected = b"".join(sha(b"\0" + data[start : start + LEAF_BYTES]) for start in range(0, size_bytes, LEAF_BYTES))
    assert LeafList.of_leaves(chunks()) == LeafList(size_bytes=size_bytes, hashes=expected)


@pytest.mark.expects_warning("was damaged")
def test_threads_find_damage_in_the_last_leaves_of_a_large_blob(store: BlobStore) -> None:
    data = some_bytes(7 * LEAF_BYTES + 1)
    blob = store.put(data)
    assert BlobStore(store.root).checked_path(blob) == store.path(blob)
    store.path(blob).write_bytes(data[: 6 * LEAF_BYTES] + bytes(LEAF_BYTES + 1))
    with pytest.raises(BlobDamagedError, match="is damaged"):
        BlobStore(store.root).checked_path(blob)
    assert store.partial_path(blob).exists()


def test_storing_a_blob_again_keeps_its_hard_links(tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "prepared")
    BlobStore(tmp_path / "run").take_from(store, store.put(b"weights"))
    assert store.path(store.put_chunks([b"weights"])).stat().st_nlink == 2


def test_the_nodes_of_one_machine_hash_a_large_file_once(
    store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.blobs.store.leaf_hash", counted := Mock(wraps=leaf_hash))
    monkeypatch.setattr(LeafList, "of_leaves", whole := Mock(wraps=LeafList.of_leaves))
    blob = store.put_chunks([some_bytes(2 * LEAF_BYTES)])
    for name in ("bootstrap", "peer"):
        BlobStore(tmp_path / name).take_from(store, blob)
        store = BlobStore(tmp_path / name)
        store.checked_path(blob)
    assert (whole.call_count, counted.call_count) == (1, 2), "each of the two leaves once"
    store.remove(blob)
    assert not [*store.root.iterdir()]


@pytest.mark.expects_warning("was damaged")
@pytest.mark.parametrize("is_silent", [False, True])
def test_a_file_is_hashed_again_if_it_has_changed_or_its_check_has_expired(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    blob = store.put_chunks([some_bytes(2 * LEAF_BYTES)])
    modified_ns = store.path(blob).stat().st_mtime_ns
    store.path(blob).write_bytes(some_bytes(2 * LEAF_BYTES, 1))
    os.utime(store.path(blob), ns=(0, modified_ns if is_silent else modified_ns + 10**9))
    if is_silent:
        monkeypatch.setattr("protocol.blobs.store.CHECK_VALID_S", 0.0)
    with pytest.raises(BlobDamagedError):
        BlobStore(store.root).checked_path(blob)


def test_a_blob_from_another_disk_is_copied_durably_or_not_at_all(
    store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blob = store.put(bytes(1000))
    other = BlobStore(tmp_path / "other")
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError))
    with pytest.raises(UserError, match="keep a blob"), largest_file(100):
        other.take_from(store, blob)
    assert not list(other.root.iterdir())
    flushed: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append(os.fstat(descriptor).st_ino))
    other.take_from(store, blob)
    assert other.read(blob) == bytes(1000)
    assert other.path(blob).stat().st_ino in flushed


def test_a_blob_that_peers_would_refuse_for_its_size_is_not_stored(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.blobs.store.MAX_BLOB_BYTES", 3)
    with pytest.raises(UserError, match="at most 3 bytes"):
        store.put(b"four")


def test_a_cancelled_download_stops_rehashing(store: BlobStore) -> None:
    partial = PartialBlob(store, LeafList.of_leaves([b"leaf"]))
    partial.path.write_bytes(b"leaf")
    partial.close()
    partial.open()
    assert partial.missing == {0}
