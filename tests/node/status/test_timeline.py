"""The curve of a run, and its marks."""

from itertools import pairwise
from pathlib import Path

import pytest

from node.status.document import MAX_MARKS, MAX_POINTS, Curve
from node.status.store import SeenRecord
from node.status.timeline import Timeline
from node.status.web import encode_csv
from protocol.deadlines import GONE_AFTER_S
from protocol.identity import PeerId
from tests.node.status.samples import NOW_S, document_of, peer_id, record

SWARM = document_of(record(1)).swarm


def seen(number: int, at_s: float, state: str = "training") -> dict[PeerId, SeenRecord]:
    return {peer_id(number): SeenRecord(record=record(number, state=state), seen_at_s=at_s)}


def marks(timeline: Timeline) -> list[str]:
    return [f"{mark.name} {mark.kind}" for mark in timeline.curve().marks]


def test_the_curve_begins_with_the_first_training_loss_and_can_be_saved_as_csv() -> None:
    timeline = Timeline(None)
    timeline.add_point(document_of(record(1, state="joining")).swarm, now_s=NOW_S - 3.0)
    timeline.add_point(SWARM, now_s=NOW_S)
    assert encode_csv(timeline.curve()).splitlines() == [
        "time,round,tokens,tokens_per_s,training,train_loss,heldout_loss,heldout_round",
        "2027-01-15T08:00:00+00:00,8,100000,500.0,1,4.0,,",
    ]


def test_a_long_curve_is_thinned_evenly_and_keeps_both_ends() -> None:
    timeline = Timeline(None)
    for second in range(2500):
        timeline.add_point(SWARM, now_s=float(second))
        if second % (MAX_POINTS - 1) in (0, MAX_POINTS - 2):
            assert len(timeline.curve().points) <= MAX_POINTS
    times = [point.at_s for point in timeline.curve().points]
    assert len(times) >= MAX_POINTS // 2
    assert (times[0], times[-1]) == (0.0, 2499.0)
    assert len({later - earlier for earlier, later in pairwise(times[:-1])}) == 1


def test_peers_that_join_leave_or_fall_silent_are_marked_but_a_pause_is_not() -> None:
    timeline = Timeline(None)
    timeline.note_peers(seen(1, 0.0) | seen(2, 0.0) | seen(3, 0.0), now_s=0.0)
    timeline.note_peers(seen(1, 0.0) | seen(2, 9.0, "leaving") | seen(3, 9.0, "paused"), now_s=9.0)
    timeline.note_peers(seen(1, 0.0) | seen(3, 99.0), now_s=99.0)
    assert marks(timeline) == ["peer-1 joined", "peer-2 joined", "peer-3 joined", "peer-2 left", "peer-1 left"]


def test_a_restart_keeps_the_curve_and_marks_only_peers_that_do_not_return(tmp_path: Path) -> None:
    before = Timeline(tmp_path / "timeline.json")
    before.note_peers(seen(1, 0.0) | seen(2, 0.0), now_s=0.0)
    before.add_point(SWARM, now_s=0.0)
    before.save()
    after = Timeline(tmp_path / "timeline.json")
    after.note_peers(seen(1, 0.0) | seen(2, 0.0), now_s=500.0)
    assert after.curve() == before.curve()
    after.note_peers(seen(1, 540.0) | seen(2, 0.0), now_s=501.0 + GONE_AFTER_S)
    assert marks(after)[2:] == ["peer-2 left"]


@pytest.mark.expects_warning("timeline.json was damaged")
def test_a_damaged_file_gives_an_empty_curve(tmp_path: Path) -> None:
    (tmp_path / "timeline.json").write_bytes(b'{"points": \xff')
    assert Timeline(tmp_path / "timeline.json").curve() == Curve()


def test_a_rollback_is_marked_once_and_only_if_it_is_newer_than_the_curve() -> None:
    timeline = Timeline(None)
    for second, num_rollbacks in enumerate([1, 1, 2, 2]):
        timeline.note_rollbacks(num_rollbacks, to_round=second, now_s=second)
        timeline.add_point(SWARM, now_s=second)
    assert marks(timeline) == ["round 2 rollback"]


def test_many_joins_do_not_push_out_a_rollback() -> None:
    timeline = Timeline(None)
    timeline.add_point(SWARM, now_s=0.0)
    timeline.note_rollbacks(1, to_round=4, now_s=0.0)
    for second in range(1, MAX_MARKS + 2):
        timeline.note_peers(seen(second % 2, second), now_s=second)
    assert len(marks(timeline)) <= MAX_MARKS
    assert marks(timeline)[0] == "round 4 rollback"


def test_an_empty_curve_of_another_node_changes_nothing() -> None:
    timeline = Timeline(None)
    timeline.prepend(Curve(), interval_s=3.0, now_s=NOW_S)
    assert timeline.curve() == Curve()
