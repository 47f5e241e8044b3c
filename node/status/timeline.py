"""The course of a run as one node sees it: a point of the loss curve per heartbeat, and joins, departures and rollbacks.

When the curve is full, every second point is dropped, and from then on only half as many are kept. So it covers a run of any
length evenly. The file is written with each mark and each point that stays. So a crash loses only the newest point of a thinned
curve, which the next one would have replaced.

Every stored point has the newest held-out loss, so that thinning loses few measurements. The `curve` that others get has each
measurement once, at its round, and says which points a rollback has discarded (lineage.py).
"""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from itertools import groupby
from pathlib import Path

from pydantic import BaseModel

from node.status.document import MAX_MARKS, MAX_POINTS, Curve, CurveMark, CurvePoint, SwarmStatus, display_name
from node.status.lineage import Lineage
from node.status.store import SeenRecord
from protocol.deadlines import GONE_AFTER_S
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import PeerId
from protocol.run.control import Control, RollbackTarget
from protocol.run.rollbacks import RunHistory, is_undone

SAVE_EVERY_S = 60.0
"""The newest point of a thinned curve is saved this often."""
_TICK_S = 0.1
"""The precision of the points' times."""
_HELDOUT_FIELDS = ("heldout_loss", "heldout_round", "lowest_trusted_loss")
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
        self._state.rollbacks = [_with_target(mark) for mark in self._state.rollbacks]

    @property
    def history(self) -> RunHistory | None:
        """The history of the newest points; None if there are none."""
        return RunHistory(self._state.num_rollbacks) if self._state.points else None

    def curve(self) -> Curve:
        """The points and marks so far."""
        state = self._state
        marks = sorted([*state.changes, *state.rollbacks], key=lambda mark: mark.at_s)
        lineage = Lineage(state.rollbacks)
        points: list[CurvePoint] = []
        for branch, stored in groupby(state.points.values(), key=lambda point: lineage.branch_at(point.at_s)):
            placed = _place_measurements([*stored], first_round=lineage.first_rounds[branch])
            points += _mark_discarded(placed, num_kept=lineage.num_kept_rounds(branch))
        return Curve(points=_without_repeats(points), marks=marks, num_rollbacks=state.num_rollbacks)

    def add_point(self, swarm: SwarmStatus, *, now_s: float) -> None:
        """Add the swarm's numbers, if a peer trains and a loss is known, or if the held-out loss is new."""
        points = self._state.points
        last = max(points, default=-1)
        is_measured = swarm.heldout_round != (points[last].heldout_round if points else None)
        is_due = abs(now_s - self._saved_at_s) >= SAVE_EVERY_S
        if swarm.train_loss is not None or is_measured:
            number = last + 1
            stride = _stride(number)
            at_s = max([round(now_s, 1), *(mark.at_s for mark in self._state.rollbacks)])
            self._state.points = {key: point for key, point in points.items() if key % stride == 0}
            self._state.points[number] = _point(swarm, at_s)
            is_due = is_due or is_measured or number % stride == 0
        if is_due:
            self._saved_at_s = now_s
            self.save()

    def prepend(self, curve: Curve, *, interval_s: float, now_s: float) -> None:
        """Add the part of another node's curve that is older than ours. We add a point every `interval_s`."""
        state = self._state
        began_s = min((point.at_s for point in state.points.values()), default=now_s)
        older = _repeat_measurements(
            [point for point in curve.points if point.at_s < began_s], Lineage(curve.rollbacks)
        )
        if not older:
            return
        points = sorted([*older, *state.points.values()], key=lambda point: point.at_s)
        numbers = [int((point.at_s - points[0].at_s) / interval_s) for point in points]
        stride = _stride(numbers[-1])
        state.points = {}
        for number, point in zip(numbers, points, strict=True):
            state.points.setdefault(number - number % stride, point)
        marks = [mark for mark in curve.marks if mark.at_s < began_s]
        rollbacks = [_with_target(mark) for mark in marks if mark.kind == "rollback"]
        state.rollbacks = [*rollbacks, *(mark for mark in state.rollbacks if mark.at_s >= began_s)][-MAX_ROLLBACKS:]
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
        if joined or left:
            self.save()

    def note_rollbacks(self, control: Control, *, now_s: float) -> None:
        """Mark a rollback if their number has grown since the curve began. The discarded points stay, because they show why
        it was needed."""
        state = self._state
        if not is_undone(state, by=control):
            return
        state.num_rollbacks = control.num_rollbacks
        if not state.points:
            return
        target = control.rollback or RollbackTarget(round=control.reached_round, approved_at_s=now_s)
        name = "the start" if target.approved_at_s is None else f"round {target.round}"
        # The times say which branch a point is in, so they must be in order even if the clock has been set back.
        last_s = max([point.at_s for point in state.points.values()] + [mark.at_s for mark in state.rollbacks])
        state.rollbacks.append(CurveMark(at_s=max(now_s, last_s + _TICK_S), kind="rollback", name=name, target=target))
        if len(state.rollbacks) > MAX_ROLLBACKS:
            self._forget_first_rollback()
        self.save()

    def _forget_first_rollback(self) -> None:
        """Without its mark, the points that it has discarded would count again."""
        state = self._state
        began_s = state.rollbacks[1].at_s
        discarded = {point.at_s for point in self.curve().points if point.is_discarded and point.at_s < began_s}
        state.points = {key: point for key, point in state.points.items() if point.at_s not in discarded}
        del state.rollbacks[0]

    def save(self) -> None:
        """Write the file. Errors are ignored, because the node already warns of a full disk."""
        if self._path is not None and (self._state.points or self._state.changes):
            with contextlib.suppress(OSError):
                write_state(self._path, self._state.model_dump_json().encode(), is_cache=True)


def _with_target(mark: CurveMark) -> CurveMark:
    """Up to stored format 27, the mark of a rollback had its round only in its name."""
    round = mark.name.removeprefix("round ")
    if mark.target is not None or not round.isdecimal():
        return mark
    return mark.model_copy(update={"target": RollbackTarget(round=int(round), approved_at_s=mark.at_s)})


def _place_measurements(branch: Sequence[CurvePoint], *, first_round: int) -> list[CurvePoint]:
    """Keep each held-out loss only in the first free point that has reached its round, although it may be reported many
    rounds later. Its value is the last one, which includes the most peers."""
    places: dict[int, int] = {}
    reports: dict[int, CurvePoint] = {}
    place = -1
    for number, point in enumerate(branch):
        round = point.heldout_round
        if round is not None and round >= first_round:
            first_round = round
            if round not in places:
                place = places[round] = next((i for i in range(place + 1, number) if branch[i].round >= round), number)
            reports[places[round]] = point
    return [_with_heldout(point, of=reports.get(number)) for number, point in enumerate(branch)]


def _repeat_measurements(points: Sequence[CurvePoint], lineage: Lineage) -> list[CurvePoint]:
    """The points of a `Curve` as they are stored."""
    stored = []
    for _, branch in groupby(points, key=lambda point: lineage.branch_at(point.at_s)):
        newest = None
        for point in branch:
            newest = newest if point.heldout_round is None else point
            stored.append(_with_heldout(point, of=newest).model_copy(update={"is_discarded": False}))
    return stored


def _with_heldout(point: CurvePoint, *, of: CurvePoint | None) -> CurvePoint:
    return point.model_copy(update={name: of and getattr(of, name) for name in _HELDOUT_FIELDS})


def _mark_discarded(branch: Sequence[CurvePoint], *, num_kept: float) -> list[CurvePoint]:
    """The first `num_kept` rounds are kept. The loss after the last of them is in a point of a later round, of which only
    that measurement is kept."""
    marked = []
    is_past = False
    for point in branch:
        is_past = is_past or point.round >= num_kept or (point.heldout_round or 0) > num_kept
        changes: dict[str, object] = {"is_discarded": True} if is_past else {}
        if is_past and num_kept and point.heldout_round is not None and point.heldout_round <= num_kept:
            changes = {"round": int(num_kept) - 1, "train_loss": None}
        marked.append(point.model_copy(update=changes) if changes else point)
    return marked


def _without_repeats(points: Sequence[CurvePoint]) -> list[CurvePoint]:
    """After a rollback, the peers measure rounds again whose losses are kept. The first measurement counts."""
    last_round = -1
    unique = []
    for point in points:
        is_repeat = False
        if not point.is_discarded and point.heldout_round is not None:
            is_repeat = point.heldout_round <= last_round
            last_round = max(last_round, point.heldout_round)
        unique.append(_with_heldout(point, of=None) if is_repeat else point)
    return unique


def _stride(last_number: int) -> int:
    """The distance between the points that are kept."""
    return 1 << (last_number // (MAX_POINTS - 1)).bit_length()


def _point(swarm: SwarmStatus, at_s: float) -> CurvePoint:
    return CurvePoint(
        at_s=at_s,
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
