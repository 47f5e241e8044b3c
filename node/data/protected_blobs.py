"""The blobs that are never deleted as data. They share the store with it, and the organiser can name any blob as a shard."""

import contextlib
from pathlib import Path

from pydantic import TypeAdapter

from protocol.helpers.state_files import read_state
from protocol.run.manifest import Manifest

SNAPSHOT_LISTS = "snapshots.json", "copy-blobs.json", "approved-blobs.json", "proofs.json"
"""The files of all `SnapshotStore`s. Those delete their snapshots themselves."""
_ROOTS = TypeAdapter(list[str])


def protected_blobs(manifest: Manifest, folder: Path | None) -> set[str]:
    """The manifest's blobs, and the snapshots in the run's folder."""
    blobs = set(manifest.blobs)
    if folder is not None:
        for name in SNAPSHOT_LISTS:
            with contextlib.suppress(OSError, ValueError):  # its `SnapshotStore` reports a damaged list
                blobs.update(_ROOTS.validate_json(read_state(folder / name)))
    return blobs
