"""The runs in a home: which files belong to each, and how they are deleted.

All runs share one blob store. A blob is deleted only if a deleted run names it and no remaining run does. So blobs of
unknown origin stay. Manifests are read as plain JSON, because old runs may have a format that this version refuses.
"""

import contextlib
import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from node.machine.home import Home
from node.training.shard_supply import listed_shards
from protocol.blobs import BlobStore, parse_blob_id
from protocol.identity import SIGNATURE_BYTES, BlobId, PeerId

_HASH = re.compile(rb'"([0-9a-f]{64})"')


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRun:
    """A run in this home. If its manifest is damaged, `organiser` is None and `inputs` is empty."""

    folder: Path
    snapshots: frozenset[str]
    """The blobs with weights that were trained in the run."""
    inputs: frozenset[str] = frozenset()
    """The blobs of its data, tokenizer and initial weights."""
    name: str = ""
    organiser: str | None = None
    index: BlobId | None = None

    @property
    def blobs(self) -> frozenset[str]:
        """All blobs that the run names."""
        return self.snapshots | self.inputs

    def is_led_by(self, own: PeerId | None) -> bool:
        """Whether `own` organises or leads this run. A run with a damaged manifest may be its own."""
        return self.organiser in (own, None) or (self.folder / "approved.json").exists()


class StoredRuns:
    """All runs of a home. The methods raise OSError or UserError if the disk fails."""

    def __init__(self, home: Home) -> None:
        self._store = BlobStore(home.blobs)
        self.runs = [_read_run(folder, self._store) for folder in home.runs()]
        """The most recently used run is last."""
        self.keeps_inputs = (home.root / "organiser").exists()
        """In an organiser's home, the inputs may be the only copy. A run that is not published yet may also need them,
        and its blobs are listed nowhere."""

    def size_bytes(self, run: StoredRun) -> int:
        """The size of a run, including the blobs that it shares with others."""
        return self._size_bytes(run, run.blobs)

    def freed_bytes(self, run: StoredRun) -> int:
        """The space that `remove` would free."""
        return self._size_bytes(run, self._unshared(run))

    def has_model(self, run: StoredRun) -> bool:
        """Whether trained weights of this run are here."""
        return any(run.folder.rglob("*.checkpoint")) or bool(self._store.files(run.snapshots - run.inputs))

    def remove(self, run: StoredRun, *, keeps_blobs: bool = False) -> int:
        """Delete a run, and return the freed bytes. Lists of blobs are deleted after the blobs, so the next call
        continues if this one is interrupted."""
        blobs = frozenset() if keeps_blobs else self._unshared(run)
        freed_bytes = self._size_bytes(run, blobs)
        for blob in sorted(self._store.files(blobs), key=lambda blob: blob == run.index):
            self._store.remove(blob)
        shutil.rmtree(run.folder)
        self.runs.remove(run)
        return freed_bytes

    def _unshared(self, run: StoredRun) -> frozenset[str]:
        blobs = run.snapshots - run.inputs if self.keeps_inputs else run.blobs
        return blobs.difference(*(other.blobs for other in self.runs if other is not run))

    def _size_bytes(self, run: StoredRun, blobs: frozenset[str]) -> int:
        total_bytes = sum(status.st_size for status in self._store.files(blobs).values())
        for path in run.folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # a running node replaces its files
                total_bytes += path.lstat().st_size * path.is_file()
        return total_bytes


def _read_run(folder: Path, store: BlobStore) -> StoredRun:
    # The JSON files list snapshots and copies. They may also contain other hashes, which name no blob.
    listed = frozenset(found.decode() for path in folder.glob("*.json") for found in _HASH.findall(path.read_bytes()))
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
        manifest = json.loads((folder / "manifest.bin").read_bytes()[SIGNATURE_BYTES:])
        inputs = {*manifest["initial_state"].get("files", [])}
        if data := manifest["data"] or {}:  # a custom model has none
            inputs |= {manifest["tokenizer"]["blob"], data["heldout"]}
        if published := manifest["initial_state"].get("published"):
            inputs.add(published["blob"])
        index = parse_blob_id(data["index"]) if data.get("index") else None
        if index is not None:
            inputs |= {index, *listed_shards(store, index)}
        return StoredRun(
            folder=folder,
            snapshots=listed,
            inputs=frozenset(inputs),
            name=manifest["name"],
            organiser=manifest["organiser"],
            index=index,
        )
    return StoredRun(folder=folder, snapshots=listed)
