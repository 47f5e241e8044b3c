"""Which uploads keep a peer online at the end of a run."""

from unittest.mock import Mock

import pytest

from node.peer.ending_progress import EndingProgress
from protocol.blobs.spread import Spread
from protocol.helpers.bounded_table import Rank
from protocol.identity import BlobId
from protocol.run.records import SnapshotRef

RESULT = SnapshotRef(round=9, root="aa" * 32)


def test_public_downloaders_count_for_a_limited_time_and_trusted_ones_while_they_advance() -> None:
    store = Mock(uploads={})
    store.spread.idle_s.return_value = 1.0  # some peer keeps asking
    progress = EndingProgress(store, public_s=100.0, ended_s=20.0)

    def last_progress_s(now_s: float, result: SnapshotRef = RESULT) -> float:
        progress.update(result, has_ended=False, now_s=now_s)
        return progress.at_s

    assert [last_progress_s(now_s) for now_s in (0.0, 50.0, 500.0)] == [0.0, 49.0, 100.0]
    store.uploads[RESULT.root]["trusted"] = 1
    assert [last_progress_s(now_s) for now_s in (600.0, 700.0)] == [600.0, 600.0]
    assert last_progress_s(800.0, SnapshotRef(round=9, root="bb" * 32)) == 600.0


def test_the_approval_shortens_the_time_for_public_downloaders() -> None:
    store = Mock(uploads={})
    store.spread.idle_s.return_value = 0.0
    progress = EndingProgress(store, public_s=100.0, ended_s=20.0)
    for now_s in (0.0, 10.0, 90.0):
        progress.update(RESULT, has_ended=now_s > 0.0, now_s=now_s)
    assert progress.at_s == 30.0


@pytest.mark.parametrize(("rank", "expected_s"), [(Rank.CONNECTED, 10.0), (Rank.VERIFIED, 15.0)])
async def test_after_the_approval_only_verified_downloaders_keep_a_peer_online(rank: Rank, expected_s: float) -> None:
    store = Mock(uploads={}, spread=Spread())
    progress = EndingProgress(store, public_s=100.0, ended_s=20.0)
    for now_s in (0.0, 5.0, 10.0, 15.0):
        store.spread.note_wanted(BlobId(RESULT.root), rank=rank)
        progress.update(RESULT, has_ended=now_s >= 10.0, now_s=now_s)
    assert progress.at_s == pytest.approx(expected_s, abs=2.0)
