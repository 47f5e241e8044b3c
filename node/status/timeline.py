"""The course of a run as one node sees it: a point of the loss curve per heartbeat, and joins, departures and rollbacks.

When the curve is full, every second point is dropped, and from then on only half as many are kept. So it covers a run of any
length evenly. It is kept in memory and saved once a minute, so a crash loses at most that minute.
"""

import contextlib
from collections.abc import Collection, Mapping
from pathlib import Path

from pydantic import BaseModel

from node.status.document import MAX_MARKS, MAX_POINTS, Curve, CurveMark, CurvePoint, SwarmStatus, display_name
from node.status.store import SeenRecord
from protocol.deadlines import GONE_AFTER_S
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import PeerId
from protocol.run.rollbacks import RunHistory, is_undone

SAVE_EVERY_S = 60.0
MAX_ROLLBACKS = 20
"""This many rollbacks are kept, however many peers come and go."""


class _SavedTimeline(BaseModel):
    points: dict[int, CurvePoint] = {}
    """The key of a point is its position in the curve before any thinning."""
    changes: list[CurveMark] = []
    rollbacks: list[CurveMark] = []
    num_rollbacks: int = 0
    present: dict[str, str] = {}
    """The names of the trainers that have joined and not left, by peer id."""


class Timeline:
    """One run's curve. All times are Unix times.

    Args:
        path: its file, or None for no file.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._state = _SavedTimeline()
        self._saved_at_s = 0.0
        self._watching_since_s: float | None = None
        if path is not None:
            with contextlib.suppress(OSError):
                saved = load_state(path, _SavedTimeline.model_validate_json, consequence="the curve begins again")
                self._state = saved or self._state

    def curve(self) -> Curve:
        """The points and marks so far."""
        state = self._state
        marks = sorted([*state.changes, *state.rollbacks], key=lambda mark: mark.at_s)
        return Curve(points=list(state.points.values()), marks=marks)

    def add_point(self, swarm: SwarmStatus, *, now_s: float) -> None:
        """Add the swarm's numbers, if a peer trains and a loss is known, or if the held-out loss is new."""
        points = self._state.points
        last = max(points, default=-1)
        is_measured = swarm.heldout_round != (points[last].heldout_round if points else None)
        if swarm.train_loss is not None or is_measured:
            number = last + 1
            stride = _stride(number)
            self._state.points = {key: point for key, point in points.items() if key % stride == 0}
            self._state.points[number] = _point(swarm, now_s)
        if abs(now_s - self._saved_at_s) >= SAVE_EVERY_S:
            self._saved_at_s = now_s
            self.save()

    def prepend(self, curve: Curve, *, interval_s: float, now_s: float) -> None:
        """Add the part of another node's curve that is older than ours. We add a point every `interval_s`."""
        state = self._state
        began_s = min((point.at_s for point in state.points.values()), default=now_s)
        older = [point for point in curve.points if point.at_s < began_s]
        if not older:
            return
        points = sorted([*older, *state.points.values()], key=lambda point: point.at_s)
        numbers = [int((point.at_s - points[0].at_s) / interval_s) for point in points]
        stride = _stride(numbers[-1])
        state.points = {}
        for number, point in zip(numbers, points, strict=True):
            state.points.setdefault(number - number % stride, point)
        marks = [mark for mark in curve.marks if mark.at_s < began_s]
        state.rollbacks = [mark for mark in marks if mark.kind == "rollback"][-MAX_ROLLBACKS:]
        state.changes = [mark for mark in marks if mark.kind != "rollback"][MAX_ROLLBACKS - MAX_MARKS :]
        self.save()

    def note_peers(self, latest: Mapping[PeerId, SeenRecord], *, now_s: float, revoked: Collection[str] = ()) -> None:
        """Mark the trainers that have joined, left or been revoked since the last call."""
        state = self._state
        if self._watching_since_s is None:
            self._watching_since_s = now_s
        present: dict[str, str] = {}
        for peer, seen in latest.items():
            # After a restart of this node, the peers need some time to find it again.
            heard_at_s = max(seen.seen_at_s, self._watching_since_s if peer in state.present else 0.0)
            is_gone = seen.record.state == "leaving" or now_s - heard_at_s > GONE_AFTER_S or peer in revoked
            if seen.record.role == "trainer" and not is_gone:
                present[peer] = display_name(seen.record.name, peer)
        joined = [CurveMark(at_s=now_s, kind="joined", name=n) for p, n in present.items() if p not in state.present]
        left = [
            CurveMark(at_s=now_s, kind="revoked" if p in revoked else "left", name=n)
            for p, n in state.present.items()
            if p not in present
        ]
        state.changes = [*state.changes, *joined, *left][MAX_ROLLBACKS - MAX_MARKS :]
        state.present = present

    def note_rollbacks(self, num_rollbacks: int, *, to_round: int, now_s: float) -> None:
        """Mark a rollback if their number has grown since the curve began. The points before it stay, because they show why
        it was needed."""
        state = self._state
        if not is_undone(state, by=RunHistory(num_rollbacks)):
            return
        state.num_rollbacks = num_rollbacks
        if state.points:
            mark = CurveMark(at_s=now_s, kind="rollback", name=f"round {to_round}")
            state.rollbacks = [*state.rollbacks, mark][-MAX_ROLLBACKS:]

    def save(self) -> None:
        """Write the file. Errors are ignored, because the node already warns of a full disk."""
        if self._path is not None and (self._state.points or self._state.changes):
            with contextlib.suppress(OSError):
                write_state(self._path, self._state.model_dump_json().encode(), is_cache=True)


def _stride(last_number: int) -> int:
    """The distance between the points that are kept."""
    return 1 << (last_number // (MAX_POINTS - 1)).bit_length()


def _point(swarm: SwarmStatus, now_s: float) -> CurvePoint:
    return CurvePoint(
        at_s=round(now_s, 1),
        round=swarm.round,
        tokens=swarm.tokens,
        tokens_per_s=_round_value(swarm.tokens_per_s),
        training=swarm.training,
        train_loss=swarm.train_loss and _round_value(swarm.train_loss),
        heldout_loss=swarm.heldout_loss and _round_value(swarm.heldout_loss),
        heldout_round=swarm.heldout_round,
        lowest_trusted_loss=swarm.lowest_trusted_loss and _round_value(swarm.lowest_trusted_loss),
    )


def _round_value(number: float) -> float:
    """Four decimals, or four digits of a small number. The loss of a custom model may be tiny."""
    return round(number, 4) if abs(number) >= 1 else float(f"{number:.4g}")
