"""Files named by their content: tokenizer, data shards and model states. Each is called a blob.

A blob's name is the root of a Merkle tree over its 1 MiB leaves, and also covers its size:

    leaf    = SHA-256(0x00 ‖ bytes of the leaf)  LEAF_BYTES each, the last one shorter; an empty blob has one empty leaf
    node    = SHA-256(0x01 ‖ left ‖ right)       level by level from the left; an odd last node moves up unchanged
    blob id = SHA-256(0x02 ‖ size as u64 big-endian ‖ top node)

A peer that fetches a blob first gets the list of leaf hashes and checks it against the id. Then it can check each leaf
alone, whichever peer sends it.

A `BlobStore` is one folder with the files `<id>` (a complete blob), `<id>.leaves` (its leaf hashes) and `<id>.partial`
(a blob that is being fetched). It checks the hash of all data that it reads, so damaged data is never sent to other
peers. All methods wait for the disk, so asynchronous callers run them in threads.
Each write must fit into the run's budget (budget.py).

Large blobs are hashed on all cores. That still takes long for a base model, and several processes use the same files.
So `<id>.checked` notes that a large file was found intact. `check` believes this for CHECK_VALID_S, unless the file has changed.
"""

import asyncio
import hashlib
import itertools
import mmap
import os
import re
import secrets
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Self

from protocol.blobs.budget import BlobBudget
from protocol.blobs.spread import Spread
from protocol.errors import ProtocolError, UserError
from protocol.helpers.atomic_files import rename_durably, write_atomically
from protocol.helpers.state_files import report_damage
from protocol.identity import BlobId
from protocol.scale_model import scale

LEAF_BYTES = (1 << 20) // scale()
MAX_BLOB_BYTES = LEAF_BYTES << 18
"""256 GiB: the training state of a model with 20 billion parameters. Its leaf list has 8 MiB."""
HASH_BYTES = 32
CHECK_VALID_S = 3600.0
"""A check expires, because a failing disk changes a file without changing its `_file_stamp`."""

_NUM_THREADS = min(os.process_cpu_count() or 1, 16)
"""Together they hash faster than a disk reads."""
_SERIAL_BYTES = 4 << 20
"""Starting threads for a smaller blob would take longer than it saves."""
_LEAVES_PER_CHECK = 8 * _NUM_THREADS
_LEAF_PREFIX = b"\x00"
_BLOB_ID = re.compile(r"[0-9a-f]{64}")


def parse_blob_id(text: str) -> BlobId:
    """`text` as a blob id.

    Raises:
        ValueError: `text` is not 64 lower-case hexadecimal digits. So a blob id is always safe as a file name.
    """
    if not _BLOB_ID.fullmatch(text):
        raise ValueError("a blob id is 64 lower-case hexadecimal digits")
    return BlobId(text)


def num_leaves(size_bytes: int) -> int:
    """Number of leaves of a blob of this size; at least one."""
    return max(1, -(-size_bytes // LEAF_BYTES))


def leaf_hash(data: bytes | bytearray | memoryview) -> bytes:
    """The hash of one leaf, 32 bytes."""
    digest = hashlib.sha256(_LEAF_PREFIX)
    digest.update(data)
    return digest.digest()


def _hash_and_size(leaf: bytearray) -> tuple[bytes, int]:
    return leaf_hash(leaf), len(leaf)


def _cut_into_leaves(chunks: Iterable[bytes | bytearray | memoryview]) -> Iterator[bytearray]:
    """The leaves are copies, because the source may reuse or release a chunk before a thread has hashed it."""
    leaf = bytearray()
    for chunk in chunks:
        rest = memoryview(chunk).cast("B") if len(chunk) else memoryview(b"")
        while rest:
            if len(leaf) == LEAF_BYTES:
                yield leaf
                leaf = bytearray()
            part = rest[: LEAF_BYTES - len(leaf)]
            leaf += part
            rest = rest[len(part) :]
    yield leaf


@dataclass(frozen=True, slots=True, kw_only=True)
class LeafList:
    """The size and the leaf hashes of a blob.

    Args:
        hashes: all leaf hashes in a row: HASH_BYTES × num_leaves(size_bytes) bytes.
    """

    size_bytes: int
    hashes: bytes

    def __post_init__(self) -> None:
        assert 0 <= self.size_bytes <= MAX_BLOB_BYTES
        assert len(self.hashes) == HASH_BYTES * num_leaves(self.size_bytes)

    @classmethod
    def of_leaves(cls, chunks: Iterable[bytes | bytearray | memoryview]) -> Self:
        """Hash a blob that comes in chunks of any size. Other threads hash its leaves while the next chunks are made."""
        hashes = bytearray()
        size_bytes = 0
        leaves = _cut_into_leaves(chunks)
        for leaf in leaves:
            hashes += leaf_hash(leaf)
            if (size_bytes := size_bytes + len(leaf)) >= _SERIAL_BYTES:
                with ThreadPoolExecutor(_NUM_THREADS) as threads:
                    for digest, num_bytes in threads.map(_hash_and_size, leaves, buffersize=_NUM_THREADS):
                        hashes += digest
                        size_bytes += num_bytes
        return cls(size_bytes=size_bytes, hashes=bytes(hashes))

    @classmethod
    def checked(cls, blob: BlobId, *, size_bytes: int, hashes: bytes) -> Self:
        """A list from a peer or from the disk, checked against the blob id.

        Raises:
            ProtocolError: `hashes` is not the leaf list of this blob.
        """
        if not 0 <= size_bytes <= MAX_BLOB_BYTES or len(hashes) != HASH_BYTES * num_leaves(size_bytes):
            raise ProtocolError("leaf list has the wrong length for its size")
        leaves = cls(size_bytes=size_bytes, hashes=hashes)
        if leaves.blob != blob:
            raise ProtocolError("leaf list does not hash to the blob id")
        return leaves

    @property
    def num_leaves(self) -> int:
        """Number of leaves."""
        return len(self.hashes) // HASH_BYTES

    def leaf_bytes(self, index: int) -> int:
        """Length of leaf `index`."""
        return min(LEAF_BYTES, self.size_bytes - index * LEAF_BYTES)

    def matches(self, index: int, data: bytes | memoryview) -> bool:
        """Whether `data` is leaf `index`."""
        expected = self.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]
        return len(data) == self.leaf_bytes(index) and leaf_hash(data) == expected

    @property
    def blob(self) -> BlobId:
        """The id of the blob with these leaves. Each call hashes the whole tree above the leaves."""
        level = [self.hashes[start : start + HASH_BYTES] for start in range(0, len(self.hashes), HASH_BYTES)]
        while len(level) > 1:
            pairs = zip(level[::2], level[1::2], strict=False)
            odd = level[-1:] if len(level) % 2 else []
            level = [hashlib.sha256(b"\x01" + left + right).digest() for left, right in pairs] + odd
        return BlobId(hashlib.sha256(b"\x02" + self.size_bytes.to_bytes(8, "big") + level[0]).hexdigest())


class BlobDamagedError(UserError):
    """A stored blob is missing or damaged. Fetching it again repairs it."""


class BlobStore:
    """A folder of blobs. One node writes to it, and other commands may read it meanwhile.

    Args:
        root: the folder; created with mode 0700 if missing.
        budget: that of the run's other stores; by default a new one, without a limit.

    Raises:
        UserError: the folder cannot be created or written.
    """

    def __init__(self, root: Path, *, budget: BlobBudget | None = None) -> None:
        self.root = root
        self.budget = budget or BlobBudget()
        self.pinned: Container[str] = ()
        """The blobs that the budget does not evict once they are complete."""
        self.fetch_locks: dict[BlobId, asyncio.Lock] = defaultdict(asyncio.Lock)
        """To be held while a blob is fetched, so that two tasks never write the same partial file."""
        self.uploads: dict[BlobId, dict[str, int]] = {}
        """For each blob that is listed here, the blob server notes how many of its bytes each trusted peer has."""
        self.downloads: dict[BlobId, PartialBlob] = {}
        """The blobs that are being fetched from peers. The blob server passes their leaves on."""
        self.spread = Spread()
        self._intact: dict[BlobId, object] = {}
        """The `_file_stamp` that each blob had when it was last found intact."""
        with _disk_errors("keep blobs", root):
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.budget.add(self)

    def __reduce__(self) -> tuple[type[Self], tuple[Path]]:
        """Another process gets only the folder. The locks, the pins and the budget belong to this one."""
        return type(self), (self.root,)

    def is_evictable(self, name: str) -> bool:
        """Whether the budget may evict this file: a blob without a pin, or a partial blob that is not being fetched."""
        blob = BlobId(name.removesuffix(".partial"))
        is_being_fetched = blob in self.fetch_locks and self.fetch_locks[blob].locked()
        return bool(_BLOB_ID.fullmatch(blob)) and not is_being_fetched and not (blob in self.pinned and self.has(blob))

    def remove_leftovers(self) -> None:
        """Remove the temporary files of `put` calls that a crash interrupted. Only the node that writes may call this.

        Raises:
            UserError: the folder cannot be written.
        """
        with _disk_errors("remove old files", self.root):
            for stale in self.root.glob("*.tmp"):
                stale.unlink(missing_ok=True)

    def path(self, blob: BlobId) -> Path:
        """Where the complete blob is or would be. Reading this file directly skips the check of its content."""
        return self.root / parse_blob_id(blob)

    def partial_path(self, blob: BlobId) -> Path:
        """Where the unfinished blob is or would be."""
        return self.root / f"{parse_blob_id(blob)}.partial"

    def _leaves_path(self, blob: BlobId) -> Path:
        return self.root / f"{parse_blob_id(blob)}.leaves"

    def _note_path(self, blob: BlobId) -> Path:
        return self.root / f"{parse_blob_id(blob)}.checked"

    def has(self, blob: BlobId) -> bool:
        """Whether the complete blob is here."""
        return os.path.isfile(f"{self.root}/{parse_blob_id(blob)}")  # pathlib is several times slower

    def is_larger(self, blob: BlobId, max_bytes: int) -> bool:
        """Whether the complete blob is here and exceeds this size."""
        with suppress(OSError):
            return self.path(blob).stat().st_size > max_bytes
        return False

    def blobs(self) -> list[BlobId]:
        """Ids of all complete blobs, sorted."""
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)  # somebody may have deleted it
        return sorted(BlobId(entry.name) for entry in self.root.iterdir() if _BLOB_ID.fullmatch(entry.name))

    def files(self, among: Container[str]) -> dict[BlobId, os.stat_result]:
        """Size and times of those of these blobs that are here, complete or partial. A partial one has its final size.

        Raises:
            UserError: the folder cannot be read.
        """
        found = {}
        with _disk_errors("list the blobs", self.root):
            for name in os.listdir(self.root):
                blob = name.removesuffix(".partial")
                if blob in among and _BLOB_ID.fullmatch(blob):
                    with suppress(FileNotFoundError):  # another thread has renamed or removed it
                        found[BlobId(blob)] = (self.root / name).stat()
        return found

    def put(self, data: bytes | memoryview) -> BlobId:
        """Store `data` unless an intact copy is here; returns its id.

        Raises:
            UserError: the disk or the budget is full, the disk is not writable, or `data` exceeds MAX_BLOB_BYTES.
        """
        if len(data) > MAX_BLOB_BYTES:
            raise UserError(f"a blob has at most {MAX_BLOB_BYTES} bytes; split the data")
        leaves = LeafList.of_leaves([data])
        if not self._is_intact(leaves.blob):
            temporary = self.root / f"{secrets.token_hex(8)}.tmp"  # another thread may store the same blob
            with _disk_errors("keep a blob", self.root), self.budget.room_for(len(data), is_new_file=True):
                write_atomically(self.path(leaves.blob), [data], temporary=temporary)
            self._cache(leaves)
        return leaves.blob

    def put_chunks(self, chunks: Iterable[bytes | bytearray | memoryview]) -> BlobId:
        """Like `put`, for data that may not fit into memory."""
        temporary = self.root / f"{secrets.token_hex(8)}.tmp"
        with _disk_errors("keep a blob", self.root):
            try:
                with self.budget.room_for(0, is_new_file=True):
                    temporary.touch()
                with temporary.open("wb") as file:
                    leaves = LeafList.of_leaves(_written(chunks, file, self.budget))
                    os.fsync(file.fileno())
                if not self._is_intact(leaves.blob):  # replacing it would separate it from its hard links
                    rename_durably(temporary, self.path(leaves.blob))
                    self._note_intact(leaves, _file_stamp(self.path(leaves.blob)))
            finally:
                temporary.unlink(missing_ok=True)
        self._cache(leaves)
        return leaves.blob

    def _is_intact(self, blob: BlobId) -> bool:
        with suppress(BlobDamagedError):
            self.mapped(blob)  # this sets a damaged file aside
        return self.has(blob)

    def take_from(self, source: BlobStore, blob: BlobId) -> None:
        """Add a blob of another store, if it is there and not here. A hard link is used if possible.

        Raises:
            UserError: the disk is full or not writable, or the blob is damaged in both stores.
        """
        if self.has(blob) or not source.has(blob):
            return
        if self.partial_path(blob).exists():  # it was found damaged here, and both names may be of one file
            source.mapped(blob)
        with (
            _disk_errors("keep a blob", self.root),
            self.budget.room_for(source.path(blob).stat().st_size, is_new_file=True),
        ):
            try:
                os.link(source.path(blob), self.path(blob))
            except OSError:  # another disk, or one without hard links
                temporary = self.root / f"{secrets.token_hex(8)}.tmp"
                with source.path(blob).open("rb") as file:
                    write_atomically(self.path(blob), iter(lambda: file.read(LEAF_BYTES), b""), temporary=temporary)
            self.partial_path(blob).unlink(missing_ok=True)
        with suppress(OSError, ProtocolError):  # otherwise the list is computed from the whole blob
            hashes = source._leaves_path(blob).read_bytes()
            self._cache(LeafList.checked(blob, size_bytes=self.path(blob).stat().st_size, hashes=hashes))
            # The note that the blob is intact stays valid for a hard link. A copied blob is checked again.
            shutil.copy2(source._note_path(blob), self._note_path(blob))

    def _note_intact(self, leaves: LeafList, stamp: object) -> None:
        if leaves.num_leaves > 1:
            with suppress(OSError):  # the blob is then checked again
                self._note_path(leaves.blob).write_bytes(repr(stamp).encode())

    def _is_noted_intact(self, blob: BlobId, stamp: object) -> bool:
        note = self._note_path(blob)
        with suppress(OSError):
            return abs(time.time() - note.stat().st_mtime) < CHECK_VALID_S and note.read_bytes() == repr(stamp).encode()
        return False

    def _cache(self, leaves: LeafList) -> None:
        """Store the leaf list beside its blob. A failure does no harm: a missing or damaged list is computed again."""
        with suppress(OSError):
            write_atomically(self._leaves_path(leaves.blob), [leaves.hashes], is_cache=True)

    def remove(self, blob: BlobId) -> None:
        """Delete a blob, complete or partial, if it is here."""
        with _disk_errors("remove a blob", self.root):
            for path in (self.path(blob), self._leaves_path(blob), self._note_path(blob), self.partial_path(blob)):
                path.unlink(missing_ok=True)

    def read(self, blob: BlobId) -> bytes:
        """The whole blob, checked.

        Raises:
            BlobDamagedError: the blob is missing or damaged. A damaged blob becomes a partial blob, so that only its
                damaged leaves are fetched again.
        """
        with self._reading(blob) as file:
            data = file.read()
        if LeafList.of_leaves([data]).blob != blob:
            raise self._damaged(blob)
        return data

    def mapped(self, blob: BlobId) -> memoryview:
        """Like `read`, for a blob that may not fit into memory. The system reads its parts when they are used."""
        stamp = _file_stamp(self.path(blob))
        with self._reading(blob) as file:
            leaves = LeafList.of_leaves(iter(lambda: file.read(LEAF_BYTES), b""))
            if leaves.blob != blob:
                raise self._damaged(blob)
            self._note_intact(leaves, stamp)
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if leaves.size_bytes else b"")

    def check(self, blob: BlobId) -> Iterator[bool]:
        """Check a blob unless that was done recently, and yield True after each group of leaves. Raises like `read`."""
        stamp = _file_stamp(self.path(blob))
        leaves = self.leaves(blob)
        if not self._is_noted_intact(blob, stamp):
            for indices in itertools.batched(range(leaves.num_leaves), _LEAVES_PER_CHECK, strict=False):
                self._check_leaves(blob, leaves, indices)
                yield True
            self._note_intact(leaves, stamp)
        self._intact[blob] = stamp

    def _check_leaves(self, blob: BlobId, leaves: LeafList, indices: Iterable[int]) -> None:
        with self._reading(blob) as file, ThreadPoolExecutor(_NUM_THREADS) as threads:

            def matches(index: int) -> bool:
                return leaves.matches(index, os.pread(file.fileno(), leaves.leaf_bytes(index), index * LEAF_BYTES))

            is_intact = all((threads.map if leaves.size_bytes > _SERIAL_BYTES else map)(matches, indices))
        if not is_intact:
            raise self._damaged(blob)

    def checked_path(self, blob: BlobId) -> Path:
        """Like `path`, but the blob is checked if that has not been done since its file last changed. Raises like `read`."""
        if (blob, _file_stamp(self.path(blob))) not in self._intact.items():
            all(self.check(blob))
        return self.path(blob)

    def leaves(self, blob: BlobId) -> LeafList:
        """The leaf list of a complete blob. If no valid list is stored, it is computed from the blob.

        Raises:
            BlobDamagedError: as for `read`.
        """
        with self._reading(blob) as file:
            with suppress(OSError, ProtocolError):
                hashes = self._leaves_path(blob).read_bytes()
                size_bytes = os.fstat(file.fileno()).st_size
                return LeafList.checked(blob, size_bytes=size_bytes, hashes=hashes)
            leaves = LeafList.of_leaves(iter(lambda: file.read(LEAF_BYTES), b""))
        if leaves.blob != blob:
            raise self._damaged(blob)
        if self._leaves_path(blob).exists():
            report_damage(self._leaves_path(blob), "it was computed again")
        self._cache(leaves)
        return leaves

    def read_leaf(self, blob: BlobId, leaves: LeafList, index: int) -> bytes:
        """Leaf `index` of a complete blob, checked.

        Raises:
            BlobDamagedError: as for `read`.
        """
        with self._reading(blob) as file:
            data = os.pread(file.fileno(), leaves.leaf_bytes(index), index * LEAF_BYTES)
        if not leaves.matches(index, data):
            raise self._damaged(blob)
        return data

    def finish(self, partial: PartialBlob) -> None:
        """Rename a partial blob that has all its leaves to its blob id, durably.

        Raises:
            UserError: the disk is full or not writable.
        """
        assert not partial.missing
        with _disk_errors("keep a blob", self.root):
            with partial.path.open("rb") as file:
                os.fsync(file.fileno())
            self._cache(partial.leaves)
            rename_durably(partial.path, self.path(partial.leaves.blob))
        self._note_intact(partial.leaves, _file_stamp(self.path(partial.leaves.blob)))

    @contextmanager
    def _reading(self, blob: BlobId) -> Iterator[BinaryIO]:
        with _disk_errors("read a blob", self.root):
            try:
                with self.path(blob).open("rb") as file:
                    yield file
            except FileNotFoundError:
                raise BlobDamagedError(f"blob {blob[:12]}… is not in {self.root}; fetch it first") from None

    def _damaged(self, blob: BlobId) -> BlobDamagedError:
        """Turn a damaged blob into a partial blob, and return the error to raise."""
        with _disk_errors("set a damaged blob aside", self.root):
            self._note_path(blob).unlink(missing_ok=True)
            if self.has(blob):
                self.path(blob).replace(self.partial_path(blob))
                report_damage(self.path(blob), "it is not used until an intact copy is found")
        return BlobDamagedError(f"blob {blob[:12]}… in {self.root} is damaged on disk; fetch it again to repair it")


class PartialBlob:
    """An unfinished blob: a sparse file of the full size, into which checked leaves are written in any order.

    The disk holds no list of the leaves that are complete. After a restart `open` finds them by their hashes, so a
    leaf that a crash has damaged is fetched again.

    `open`, `read` and `write` may run in threads. Such a thread continues when its task is cancelled and the file is closed.
    So a lock makes `close` wait for the leaf that is being read or written. After `close`, these methods do nothing.
    """

    def __init__(self, store: BlobStore, leaves: LeafList) -> None:
        self.path = store.partial_path(leaves.blob)
        self.leaves = leaves
        self.missing = set(range(leaves.num_leaves))
        """Indices of the missing leaves."""
        self.present = 0
        """The leaves that are present: bit i stands for leaf i."""
        self._budget = store.budget
        self._lock = threading.Lock()
        self._descriptor = -1
        self._is_closed = False

    def open(self) -> None:
        """Create the file, or find the leaves that an earlier attempt has written. Hold the blob's fetch lock.

        Raises:
            UserError: the disk or the budget is full, or the disk cannot be used.
        """
        with self._lock, _disk_errors("keep a blob", self.path.parent):
            if self._is_closed:
                return
            with self._budget.room_for(0):  # an eviction that began before this fetch may still delete the file
                old_bytes = self.path.stat().st_size if self.path.exists() else 0
            with self._budget.room_for(max(0, self.leaves.size_bytes - old_bytes), is_new_file=not old_bytes):
                self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
                os.ftruncate(self._descriptor, self.leaves.size_bytes)
        if old_bytes:
            self._find_written_leaves()

    def _find_written_leaves(self) -> None:
        for index in sorted(self.missing):
            if self.read(index) is not None:
                self._note_present(index)

    def _note_present(self, index: int) -> None:
        self.missing.discard(index)
        self.present |= 1 << index

    def read(self, index: int) -> bytes | None:
        """Leaf `index`; None if it is missing or damaged. Raises UserError if the disk cannot be read."""
        with self._lock, _disk_errors("read a blob", self.path.parent):
            if self._descriptor < 0:
                return None
            data = os.pread(self._descriptor, self.leaves.leaf_bytes(index), index * LEAF_BYTES)
        return data if self.leaves.matches(index, data) else None

    def write(self, index: int, data: bytes | memoryview) -> bool:
        """Write `data` as leaf `index` if its hash is right; returns whether the hash is right.

        Raises:
            UserError: the disk is full or not writable; the leaf is still missing.
        """
        if not self.leaves.matches(index, data):
            return False
        with self._lock, _disk_errors("keep a blob", self.path.parent):
            if self._descriptor >= 0:
                rest, offset = memoryview(data), index * LEAF_BYTES
                while rest:  # shortly before the disk is full, pwrite writes only a part
                    num_written = os.pwrite(self._descriptor, rest, offset)
                    rest, offset = rest[num_written:], offset + num_written
                self._note_present(index)
        return True

    def close(self) -> None:
        """Close the file and keep it for the next attempt. A second call does nothing."""
        with self._lock:
            self._is_closed = True
            if self._descriptor >= 0:
                os.close(self._descriptor)
                self._descriptor = -1


def _file_stamp(path: Path) -> object:
    """A value that changes whenever the file is written, replaced or deleted."""
    with suppress(OSError):
        status = path.stat()
        return status.st_ino, status.st_size, status.st_mtime_ns
    return None


@contextmanager
def _disk_errors(action: str, where: Path) -> Iterator[None]:
    """Turn an error of the disk (full, read-only, over quota) into a UserError."""
    try:
        yield
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise UserError(f"cannot {action} in {where}: {reason}; free space there or choose another folder") from error


def _written(
    chunks: Iterable[bytes | bytearray | memoryview], file: BinaryIO, budget: BlobBudget
) -> Iterator[bytes | bytearray | memoryview]:
    """Write each chunk to `file`, and then yield it."""
    for chunk in chunks:
        with budget.room_for(memoryview(chunk).nbytes):
            file.write(chunk)
            file.flush()
        yield chunk
