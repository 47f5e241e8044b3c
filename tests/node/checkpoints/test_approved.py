"""Which approved checkpoints are kept within the disk budget."""

from itertools import pairwise

from node.checkpoints.approved import KeptCheckpoint, thin_out
from protocol.run.control import Approved
from protocol.run.records import SnapshotRef


def checkpoint(
    round: int, *, loss: float = 0.0, is_from_trusted: bool = True, is_discarded: bool = False
) -> KeptCheckpoint:
    return KeptCheckpoint(
        approved=Approved(parts=[SnapshotRef(round=round, root="ab" * 32)], loss=loss or 1 / round),
        approved_at_s=0.0,
        size_bytes=100,
        source="friends",
        is_from_trusted=is_from_trusted,
        is_discarded=is_discarded,
    )


def rounds(kept: list[KeptCheckpoint]) -> list[int]:
    return [entry.approved.round for entry in kept]


def test_older_checkpoints_are_kept_ever_more_sparsely() -> None:
    kept: list[KeptCheckpoint] = []
    for round in range(1, 301):
        kept = thin_out([*kept, checkpoint(round)], budget_bytes=800)
        assert len(kept) == min(round, 8)
    gaps = [later - earlier for earlier, later in pairwise(rounds(kept))]
    assert rounds(kept)[-1] == 300
    assert rounds(kept)[0] <= 200
    assert gaps[-1] <= 4
    assert gaps[0] >= 30


def test_the_current_the_best_and_the_last_trusted_one_are_kept_beyond_the_budget() -> None:
    kept = [
        checkpoint(1),
        checkpoint(2),
        checkpoint(3, loss=0.01, is_from_trusted=False),
        checkpoint(4, is_from_trusted=False),
        checkpoint(5, is_from_trusted=False),
        checkpoint(6, loss=0.001, is_discarded=True),
    ]
    assert rounds(thin_out(kept, budget_bytes=500)) == [1, 2, 3, 4, 5]
    assert rounds(thin_out(kept, budget_bytes=0)) == [2, 3, 5]
