"""Remembers which blobs on this disk are snapshots, so that old ones can be deleted."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterable
from pathlib import Path

from pydantic import TypeAdapter

from model.formats.weights import Buffer
from protocol.blobs.store import BlobStore, parse_blob_id
from protocol.errors import UserError
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import BlobId


class SnapshotStore:
    """The snapshots in a blob store, with a list of them in a file, so that the next session can remove old ones.

    The store also contains the run's data, and a snapshot looks like any other blob. So a snapshot is listed before
    its download begins. A blob that already exists is never listed: a peer could name any blob as a snapshot, which
    would then be deleted.

    Args:
        folder: the run's folder; None writes no list.
        name: of the list's file; one of `SNAPSHOT_LISTS` (node/data/protected_blobs.py).
    """

    def __init__(self, store: BlobStore, folder: Path | None, *, name: str = "snapshots.json") -> None:
        self.blobs = store
        self._file = None if folder is None else folder / name
        self._roots: set[str] = set()
        self._writing = threading.Lock()
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._roots = load_state(self._file, _parse, consequence="some old snapshots stay on the disk") or set()

    def add(self, root: str) -> None:
        """Add a snapshot to the list."""
        self._roots.add(root)
        self._write()

    def put(self, pieces: Iterable[Buffer]) -> BlobId:
        """Store and list a snapshot that this node has made. Any thread may call this. Raises like `BlobStore.put`."""
        root = self.blobs.put_pieces(pieces)
        self.add(root)
        return root

    def remove(self, root: str) -> None:
        """Delete a listed snapshot, even if it is only partly downloaded."""
        if root not in self._roots:
            return
        with contextlib.suppress(UserError):  # if the disk cannot be written, the next session deletes the snapshot
            self.blobs.remove(BlobId(root))
            self._roots.discard(root)
            self._write()

    def remove_others(self, held: Iterable[str]) -> None:
        """Delete all listed snapshots except these."""
        for root in self._roots - set(held):
            self.remove(root)

    def spare_others(self, held: Iterable[str]) -> None:
        """Take all complete snapshots except these off the list, so that they are never deleted."""
        if spared := {root for root in self._roots - set(held) if self.blobs.has(BlobId(root))}:
            self._roots -= spared
            self._write()

    def _write(self) -> None:
        if self._file is not None:
            with self._writing, contextlib.suppress(OSError):  # without the list, old snapshots stay on the disk
                write_state(self._file, json.dumps(sorted(self._roots)).encode(), is_cache=True)


def _parse(data: bytes) -> set[str]:
    return {parse_blob_id(root) for root in TypeAdapter(list[str]).validate_json(data)}
