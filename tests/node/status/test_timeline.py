"""The curve of a run, and its marks."""

import json
from itertools import pairwise
from pathlib import Path

import pytest

from node.status.document import MAX_MARKS, MAX_POINTS, Curve
from node.status.store import SeenRecord
from node.status.timeline import MAX_ROLLBACKS, Timeline
from node.status.web import encode_csv
from protocol.deadlines import GONE_AFTER_S
from protocol.identity import PeerId
from tests.node.status.samples import NOW_S, document_of, peer_id, record, replaced, rolled_back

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
        timeline.note_rollbacks(rolled_back(second, approved_at_s=0.0, num_rollbacks=num_rollbacks), now_s=second)
        timeline.add_point(SWARM, now_s=second)
    assert marks(timeline) == ["round 2 rollback"]


def test_many_joins_do_not_push_out_a_rollback() -> None:
    timeline = Timeline(None)
    timeline.add_point(SWARM, now_s=0.0)
    timeline.note_rollbacks(rolled_back(4, approved_at_s=0.0), now_s=0.0)
    for second in range(1, MAX_MARKS + 2):
        timeline.note_peers(seen(second % 2, second), now_s=second)
    assert len(marks(timeline)) <= MAX_MARKS
    assert marks(timeline)[0] == "round 4 rollback"


def test_an_empty_curve_of_another_node_changes_nothing() -> None:
    timeline = Timeline(None)
    timeline.prepend(Curve(), interval_s=3.0, now_s=NOW_S)
    assert timeline.curve() == Curve()


def train(timeline: Timeline, rounds: range, *, from_s: float, loss: float) -> None:
    """One point per second and round. Even rounds are measured."""
    for second, round in enumerate(rounds):
        measured = {"heldout_round": max(round - round % 2, rounds.start), "heldout_loss": loss}
        timeline.add_point(replaced(SWARM, round=round, **measured), now_s=from_s + second)


def kept_losses(timeline: Timeline) -> list[tuple[int | None, float]]:
    return [(p.heldout_round, p.heldout_loss) for p in timeline.curve().kept_points if p.heldout_loss is not None]


def test_a_loss_that_is_reported_late_is_placed_once_at_its_round() -> None:
    timeline = Timeline(None)
    for round, (measured, loss) in enumerate([(0, 6.0)] * 4 + [(2, 5.5), (2, 5.0), (0, 6.0), (7, 3.0)]):
        timeline.add_point(replaced(SWARM, round=round, heldout_round=measured, heldout_loss=loss), now_s=round)
    assert [point.heldout_loss for point in timeline.curve().points] == [6.0, None, 5.0, None, None, None, None, 3.0]


def test_rollbacks_discard_later_rounds_can_be_undone_and_can_return_to_the_start() -> None:
    timeline = Timeline(None)
    train(timeline, range(9), from_s=0.0, loss=1.0)
    timeline.note_rollbacks(rolled_back(3, approved_at_s=4.0), now_s=10.0)
    train(timeline, range(3, 8), from_s=10.0, loss=2.0)
    assert kept_losses(timeline) == [(0, 1.0), (2, 1.0), (4, 1.0), (6, 2.0)]
    assert [int(row.split(",")[1]) for row in encode_csv(timeline.curve()).splitlines()[1:]] == [
        *range(4),
        3,  # the checkpoint's measurement
        *range(3, 8),
    ]
    timeline.note_rollbacks(rolled_back(6, approved_at_s=7.0, num_rollbacks=2), now_s=20.0)
    train(timeline, range(6, 7), from_s=20.0, loss=3.0)
    assert kept_losses(timeline) == [(0, 1.0), (2, 1.0), (4, 1.0), (6, 1.0)]
    timeline.note_rollbacks(rolled_back(5, approved_at_s=13.0, num_rollbacks=3), now_s=30.0)
    assert kept_losses(timeline) == [(0, 1.0), (2, 1.0), (4, 1.0), (6, 2.0)]
    restored = Timeline(None)
    restored.note_rollbacks(rolled_back(5, approved_at_s=13.0, num_rollbacks=3), now_s=40.0)
    restored.prepend(timeline.curve(), interval_s=1.0, now_s=40.0)
    assert restored.curve() == timeline.curve()
    timeline.note_rollbacks(rolled_back(0, approved_at_s=None, num_rollbacks=4), now_s=40.0)
    assert not timeline.curve().kept_points
    assert marks(timeline)[-1] == "the start rollback"


@pytest.mark.parametrize("target", [0, 3])
@pytest.mark.parametrize("lag", [0, 2])
def test_a_checkpoint_keeps_its_own_measurement_and_no_round_has_two(target: int, lag: int) -> None:
    timeline = Timeline(None)

    def measure(rounds: range, *, from_s: float, loss: float) -> None:
        for round in rounds:
            swarm = replaced(SWARM, round=round + lag, train_loss=loss, heldout_round=round, heldout_loss=loss)
            timeline.add_point(swarm, now_s=from_s + round)

    measure(range(8), from_s=0.0, loss=1.0)
    timeline.note_rollbacks(rolled_back(target, approved_at_s=7.0), now_s=10.0)
    kept = [(round, 1.0) for round in range(target + 2)]
    assert kept_losses(timeline) == kept
    assert all(point.round <= target for point in timeline.curve().kept_points)
    measure(range(target, 8), from_s=10.0, loss=2.0)
    assert kept_losses(timeline) == [*kept, *((round, 2.0) for round in range(target + 2, 8))]


def test_discarded_points_do_not_return_when_their_mark_is_forgotten() -> None:
    timeline = Timeline(None)
    train(timeline, range(6), from_s=0.0, loss=1.0)
    for number in range(1, MAX_ROLLBACKS + 3):
        control = rolled_back(3, approved_at_s=4.0, num_rollbacks=number)
        timeline.note_rollbacks(control, now_s=10.0 * number)
        train(timeline, range(3, 7), from_s=10.0 * number, loss=1.0 + number)
    assert kept_losses(timeline) == [(0, 1.0), (2, 1.0), (4, 1.0), (6, 3.0 + MAX_ROLLBACKS)]


def test_a_killed_node_keeps_the_curve_that_it_has_shown(tmp_path: Path) -> None:
    timeline = Timeline(path := tmp_path / "timeline.json")
    train(timeline, range(14), from_s=NOW_S, loss=1.0)
    assert Timeline(path).curve() == timeline.curve()
    timeline.note_peers(seen(1, NOW_S), now_s=NOW_S + 14.0)
    assert Timeline(path).curve() == timeline.curve()
    timeline.note_rollbacks(rolled_back(3, approved_at_s=NOW_S), now_s=NOW_S + 15.0)
    assert Timeline(path).curve() == timeline.curve()


def test_a_rollback_in_a_file_of_format_27_discards_its_rounds(tmp_path: Path) -> None:
    train(timeline := Timeline(path := tmp_path / "new.json"), range(8), from_s=0.0, loss=1.0)
    timeline.add_point(replaced(SWARM, round=3, heldout_round=0, heldout_loss=6.95), now_s=11.0)
    mark = {"at_s": 10.0, "kind": "rollback", "name": "round 3"}
    (old := tmp_path / "old.json").write_text(json.dumps(json.loads(path.read_text()) | {"rollbacks": [mark]}))
    assert kept_losses(Timeline(old)) == [(0, 1.0), (2, 1.0), (4, 1.0)]
