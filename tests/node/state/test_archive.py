"""The archive keeps the newest copy of each stage's weights."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest
import torch

from model.formats.weights import encode_weights
from node.results.assemble import assemble
from node.state.archive import possible_round
from protocol.blobs import BlobStore
from protocol.errors import UserError
from tests.node.state.archives import MANIFEST, archive, kept, publish


def test_a_newer_copy_replaces_the_older_one_also_after_a_restart(store: BlobStore, tmp_path: Path) -> None:
    old, new = publish(store, 1, round=3), publish(store, 1, round=8, value=1.0)
    assert archive(store, tmp_path, [old])[1] == [("stage_archived", 1)]
    assert archive(store, tmp_path, [old])[1] == []
    assert archive(store, tmp_path, [new])[1] == [("stage_archived", 1)]
    assert kept(store, old, new) == [False, True]
    with pytest.raises(UserError, match="stage 0, 2 of tiny is not in this home"):
        assemble(MANIFEST, tmp_path, store)


def test_a_snapshot_of_a_future_round_is_ignored_or_soon_replaced(store: BlobStore, tmp_path: Path) -> None:
    others = [publish(store, stage, round=4) for stage in (0, 1)]
    liar = publish(store, 2, round=10**9 - 1, value=1.0)
    assert archive(store, tmp_path, [*others, liar])[1] == [("stage_archived", 0), ("stage_archived", 1)]
    assert archive(store, tmp_path, [liar])[1] == [("stage_archived", 2)], "no other peer contradicts it"
    assert archive(store, tmp_path, [*others, publish(store, 2, round=4)])[1] == [("stage_archived", 2)]


def test_refusing_a_snapshot_does_not_delete_a_blob_that_was_there_before(store: BlobStore, tmp_path: Path) -> None:
    other = publish(store, 1, round=3, data=encode_weights({"x": torch.zeros(3)}))
    assert archive(store, tmp_path, [other])[1] == [("state_refused", None)]
    assert kept(store, other) == [True], "this node may need the blob for something else"


def test_if_the_list_of_copies_cannot_be_written_the_old_copies_stay(
    store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, old)
    newer = publish(store, 1, round=5, value=1.0)
    with monkeypatch.context() as patch:
        patch.setattr("node.state.archive.write_atomically", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
        assert ("disk_error", None) in archive(store, tmp_path, [newer])[1]
    assert assemble(MANIFEST, tmp_path, store)[1] == 4


def test_the_end_of_a_disk_error_is_reported(store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = mock.Mock(side_effect=[OSError(errno.ENOSPC, "full"), None, None])
    monkeypatch.setattr("node.state.archive.write_atomically", write)
    _, emitted = archive(store, tmp_path, [publish(store, stage, round=4) for stage in range(3)])
    assert [event for event, _ in emitted if event.startswith("disk")] == ["disk_error", "disk_recovered"]


def test_a_peer_that_moves_to_another_stage_deletes_copies_that_it_no_longer_needs(
    store: BlobStore, tmp_path: Path
) -> None:
    """The peer had copies of all stages. Now it trains stage 1 and has a copy of stage 2."""
    records = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, records, stages=[0, 1, 2])
    moved, _ = archive(store, tmp_path, records, stages=[2])
    moved.drop_others(in_use={records[1].snapshots[0].root})
    assert kept(store, *records) == [False, True, True]


def test_a_peer_does_not_delete_the_copies_of_a_bootstrap_node_with_the_same_home(
    store: BlobStore, tmp_path: Path
) -> None:
    records = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, records)
    for stages in ([1], [2]):
        archive(store, tmp_path, records, stages=stages)[0].drop_others(in_use=set())
    assert assemble(MANIFEST, tmp_path, store)[1] == 4


def test_the_organiser_knows_which_rounds_a_run_cannot_have_reached(tmp_path: Path) -> None:
    store, round_s = BlobStore(tmp_path), MANIFEST.sync.round_s
    tokenizer = store.path(MANIFEST.tokenizer_blob)
    tokenizer.touch()
    os.utime(tokenizer, (0, 1000))
    assert possible_round(MANIFEST, mock.Mock(store=store, unix_time=lambda: 1000 + 5 * round_s)) == 6
