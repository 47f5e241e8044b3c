"""Stores, downloads and deletes a node's weights and proofs. Each part of the node *pins* the blobs that it needs, under its name.

These blobs share one store with the run's data. A peer can name any blob as a snapshot, and the organiser can name any blob
as a shard. So no part of a node deletes a blob itself. A blob is deleted here, once both of these hold:

1. No name pins it.
2. It is *deletable*: it came here through `fetch` or `put`, or it is data that was given to `discard`.

A full disk budget (protocol/blobs/budget.py) also evicts other blobs without a pin, and partial downloads.

The file `pins.json` in the run's folder has the pins and the deletable blobs. So the next session continues partial downloads,
and deletes what it no longer needs. If the file is lost, no stored blob is deletable. Only the running node uses the file.
"""

import asyncio
import contextlib
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from node.storage.layout import RunFile
from protocol.blobs.donors import Donors
from protocol.blobs.store import BlobDamagedError, BlobStore
from protocol.blobs.transfer import fetch_blob
from protocol.errors import UserError
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import BlobId
from protocol.wire.messages import Hash
from protocol.wire.transport import Transport

PinName = Literal["snapshots", "stage_backup", "approved", "proofs", "data_plan"]


class _PinsFile(BaseModel):
    pins: dict[PinName, set[Hash]] = {}
    deletable: set[Hash] = set()


class Pins:
    """The pins of one node. Any thread may call the methods that are not asynchronous.

    Args:
        folder: the run's folder; None writes no file.
    """

    def __init__(self, store: BlobStore, *, transport: Transport, folder: Path | None) -> None:
        self.store = store
        self._transport = transport
        self._file = None if folder is None else folder / RunFile.PINS
        self._saved = _PinsFile()
        if self._file is not None:
            with contextlib.suppress(OSError):
                consequence = "some old snapshots stay on the disk"
                self._saved = (
                    load_state(self._file, _PinsFile.model_validate_json, consequence=consequence, is_cache=True)
                    or self._saved
                )
        self._pins = {name: set(blobs) for name, blobs in self._saved.pins.items()}
        self._deletable = set(self._saved.deletable)
        self._permanent: set[str] = set()
        self._lock = threading.Lock()
        self._protect_from_eviction()

    async def fetch(self, name: PinName, blob: str, *, donors: Donors, max_bytes: int) -> memoryview:
        """Pin a blob, download what is missing or damaged, and return its content, checked against its id.

        The blob stays pinned if this fails, so the next call continues the download. Raises like `fetch_blob`.
        """
        store, blob = self.store, BlobId(blob)
        with self._changing():
            self._pins.setdefault(name, set()).add(blob)
            if not (store.has(blob) or store.partial_path(blob).exists()):  # otherwise it may be the run's data
                self._deletable.add(blob)
        if store.has(blob):
            with contextlib.suppress(BlobDamagedError):
                return await asyncio.to_thread(store.mapped, blob)
        await fetch_blob(blob, transport=self._transport, store=store, donors=donors, max_bytes=max_bytes)
        return await asyncio.to_thread(store.mapped, blob)

    def put(self, name: PinName, chunks: Iterable[bytes | bytearray | memoryview]) -> BlobId:
        """Store and pin a blob that this node has made. Raises like `BlobStore.put`."""
        blob = self.store.put_chunks(chunks)
        with self._changing():
            self._pins.setdefault(name, set()).add(blob)
            self._deletable.add(blob)
        return blob

    def replace(self, name: PinName, blobs: Iterable[str]) -> None:
        """Pin exactly these blobs under `name`. They need not be here."""
        with self._changing():
            self._pins[name] = set(blobs)

    def release(self, name: PinName, blobs: Iterable[str]) -> None:
        """Remove the pins of `name` from these blobs."""
        with self._changing():
            self._pins.get(name, set()).difference_update(blobs)

    def discard(self, blobs: Iterable[str]) -> None:
        """Delete data that this node no longer needs. A pinned blob is deleted when its last pin is removed."""
        with self._changing():
            self._deletable.update(blobs)

    def keep_forever(self, blobs: Iterable[str]) -> None:
        """Never delete these blobs in this session. In the next one they are not deletable, if they are here."""
        with self._changing():
            self._permanent.update(blobs)

    def pinned_by(self, name: PinName) -> set[str]:
        """The blobs that `name` pins."""
        with self._lock:
            return set(self._pins.get(name, ()))

    def _protect_from_eviction(self) -> None:
        self.store.pinned = self._permanent.union(*self._pins.values())

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        """After the block, delete and then save. If the disk refuses either, the next change tries again."""
        with self._lock:
            yield
            self._protect_from_eviction()
            self._deletable = self._deletable - self._permanent
            for blob in self._deletable.difference(*self._pins.values()):
                with contextlib.suppress(UserError):
                    self.store.remove(BlobId(blob))
                    self._deletable.remove(blob)
            with contextlib.suppress(OSError):
                self._save()

    def _save(self) -> None:
        pins = {name: blobs for name, blobs in self._pins.items() if blobs}
        if self._file is not None and (pins, self._deletable) != (self._saved.pins, self._saved.deletable):
            state = _PinsFile(pins=pins, deletable=self._deletable)  # this copies the sets
            write_state(self._file, state.model_dump_json().encode(), is_cache=True)
            self._saved = state
