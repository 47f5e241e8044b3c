"""The list of the snapshots on a peer's disk."""

from pathlib import Path

import pytest

from node.checkpoints.snapshot_store import SnapshotStore
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId


@pytest.mark.expects_warning("snapshots.json was damaged")
def test_the_next_session_deletes_old_snapshots_but_no_other_blobs(tmp_path: Path) -> None:
    blobs = BlobStore(tmp_path / "blobs")
    first = SnapshotStore(blobs, tmp_path)
    shard = blobs.put(b"a shard")
    roots = [BlobId("0" * 64), BlobId("1" * 64)]
    for root in roots:
        first.add(root)
        blobs.partial_path(root).write_bytes(b"part")
    SnapshotStore(blobs, tmp_path).remove_others([roots[0]])
    assert [blobs.partial_path(root).exists() for root in roots] == [True, False]
    assert blobs.has(shard)
    (tmp_path / "snapshots.json").write_text('[7, "garbage"')
    SnapshotStore(blobs, tmp_path).remove_others([])  # a damaged list is ignored
