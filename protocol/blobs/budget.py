"""The byte budget for all blobs of one run on a volunteer's disk.

Other nodes choose which blobs a peer downloads, and how many. So a store asks its budget before a file is created or grows.
If there is no room, the budget evicts the oldest unpinned blobs and interrupted downloads. If that is not enough,
the write fails.

The sizes come from the disk. So partial files, temporary files and the files of earlier sessions all count. The folders are
listed again only when the room that was found last time is used up.
"""

import math
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from protocol.errors import UserError
from protocol.identity import BlobId

FILE_OVERHEAD_BYTES = 32 << 10
"""Added to each blob, for its `.leaves` and `.checked` files and for partly used disk blocks.
It also limits the number of tiny blobs."""
EVICTION_STEP_BYTES = 16 << 20
"""Eviction frees this much more than is needed, so that a full store is not listed for each write."""
_LEAF_LIST_FRACTION = 32 / (1 << 20)
_NOTE_SUFFIXES = (".leaves", ".checked")


class BudgetedStore(Protocol):
    """What the budget needs of a `BlobStore`."""

    root: Path

    def is_evictable(self, name: str) -> bool: ...

    def remove(self, blob: BlobId) -> None: ...


class _StoredFile(NamedTuple):
    store: BudgetedStore
    name: str
    cost_bytes: float
    written_at_ns: int


class BlobBudget:
    """Shared by the stores of one run. It has no limit until `limit_to` is called. Any thread may use it."""

    def __init__(self) -> None:
        self._max_bytes = math.inf
        self._free_bytes = math.inf
        """A lower bound, because deletions are noticed only when the folders are listed."""
        self._reserved_bytes: Callable[[], int] = lambda: 0
        self._stores: dict[Path, BudgetedStore] = {}
        self._lock = threading.Lock()

    def limit_to(self, max_bytes: float) -> None:
        """Set the limit for all stores together."""
        self._max_bytes = max_bytes
        self._forget_free_bytes()

    def add(self, store: BudgetedStore) -> None:
        """Count the files of this store. It replaces an earlier store with the same folder."""
        is_new = store.root not in self._stores
        self._stores[store.root] = store
        if is_new:
            self._forget_free_bytes()

    @contextmanager
    def room_for(self, num_bytes: int, *, is_new_file: bool = False) -> Iterator[None]:
        """The block may add this many bytes to a file. Other writers wait for it, so they see the new size.

        Raises:
            UserError: there is no room, even after eviction. Then nothing is evicted.
            OSError: a folder cannot be read.
        """
        cost_bytes = _cost_bytes(num_bytes, is_new_file=is_new_file)
        with self._lock:
            if cost_bytes > self._free_bytes:
                self._free_bytes = self._make_room(cost_bytes)
            self._free_bytes -= cost_bytes
            yield

    @contextmanager
    def reserving(self, missing_bytes: Callable[[], int]) -> Iterator[None]:
        """Keep room for the blobs that another process adds during the block. Raises like `room_for`.

        Args:
            missing_bytes: how much that process may still add.
        """
        with self.room_for(missing_bytes()):
            self._reserved_bytes = missing_bytes
        try:
            yield
        finally:
            self._reserved_bytes = lambda: 0

    def _forget_free_bytes(self) -> None:
        with self._lock:
            self._free_bytes = math.inf if self._max_bytes == math.inf else 0.0

    def _make_room(self, needed_bytes: float) -> float:
        """Returns the free bytes after eviction."""
        free_bytes = self._max_bytes - self._reserved_bytes()
        files = [file for store in list(self._stores.values()) for file in _files_of(store)]
        free_bytes -= sum(file.cost_bytes for file in files)
        if needed_bytes <= free_bytes:
            return free_bytes
        evictable = [file for file in files if file.store.is_evictable(file.name)]
        if needed_bytes > free_bytes + sum(file.cost_bytes for file in evictable):
            raise UserError("this run needs more disk space than was stated for it; tell its organiser")
        for file in sorted(evictable, key=lambda file: (file.written_at_ns, file.name)):
            if free_bytes >= needed_bytes + EVICTION_STEP_BYTES:
                break
            file.store.remove(BlobId(file.name.partition(".")[0]))
            free_bytes += file.cost_bytes
        return free_bytes


def _files_of(store: BudgetedStore) -> list[_StoredFile]:
    """A file that is renamed during the listing would be missed, so the listing then begins again."""
    while store.root.exists():
        with suppress(FileNotFoundError):
            names = (name for name in os.listdir(store.root) if not name.endswith(_NOTE_SUFFIXES))
            statuses = {name: (store.root / name).lstat() for name in names}
            return [
                _StoredFile(store, name, _cost_bytes(status.st_size, is_new_file=True), status.st_mtime_ns)
                for name, status in statuses.items()
            ]
    return []


def _cost_bytes(num_bytes: int, *, is_new_file: bool) -> float:
    return num_bytes * (1 + _LEAF_LIST_FRACTION) + is_new_file * FILE_OVERHEAD_BYTES
