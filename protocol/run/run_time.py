"""Which round it is. Every node and every command asks `run_time`.

The time of a run passes only while a peer trains. Each trainer publishes the *start time*: when round 0 would have begun if
the run had never paused. A trainer that has slept moves its start time later before it publishes again
(node/swarm/round_clock.py). So a recent record shows that the run goes on, and an old record or the control record does not.

1. If trusted trainers have recent records, the rounds count from the median of their start times, but never from an earlier
   time than the one in the control record.
2. Otherwise they count from the time in the control record, if the recent record of a public trainer confirms that time.
3. Otherwise the run stands still, in the last round that trusted peers have reported or that the organiser has approved.
"""

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from protocol.deadlines import LONG_PATIENCE_S, MAX_SILENCE_S
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.records import PeerRecord, TrainerRecord
from protocol.run.rollbacks import same_history
from protocol.run.round_times import RoundTimes
from protocol.run.run_end import total_rounds

PublishedValues = Sequence[tuple[str, float]]
"""Values that peers have published, each after the key of its peer's invitation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunTime:
    """Where a run stands at one moment."""

    round: int
    """The present round; after the last one, the number of rounds."""
    position: float
    """The time in rounds: 2.5 is the middle of round 2. It goes on while the peers agree on the final model."""
    elapsed_s: float
    """The run's time in seconds."""
    is_running: bool
    """False under rule 3."""
    has_trainers: bool
    """Whether the run is running, or trusted trainers are listed whose records are not recent."""


def run_time(
    control: Control, records: Iterable[PeerRecord], *, manifest: Manifest, now_s: float, is_organiser: bool = False
) -> RunTime:
    """Apply the three rules.

    Args:
        records: the last record of each known peer, also of those that do not train.
        now_s: Unix time.
        is_organiser: the organiser needs no confirmation in rule 2, because bootstrap/timekeeper.py has checked it.
    """
    times = RoundTimes(manifest.sync, control.pace_changes)
    revoked = set(control.revoked)
    peers = [r for r in records if isinstance(r, TrainerRecord) and same_history(r, control)]
    peers = [r for r in peers if not revoked or revoked.isdisjoint((r.machine, r.invitation))]
    newest_s = min(max((r.sent_at_s for r in peers if r.is_trusted), default=0.0), now_s)
    # A trainer has been killed if its last record is much older than that of a trusted peer.
    trainers = [r for r in peers if r.state == "training" and r.sent_at_s >= newest_s - LONG_PATIENCE_S]
    trusted = [r for r in trainers if r.is_trusted]
    claims = recent_starts(trainers, now_s=now_s)
    start_s = None
    if starts_s := [(r.invitation, claimed_s) for r, claimed_s in claims if r.is_trusted]:
        start_s = max(median_per_invitation(starts_s), control.started_at_s or 0.0)
    elif any(confirms(claimed_s, control, times) for _, claimed_s in claims) or (
        is_organiser and not trusted and not control.is_paused
    ):
        start_s = control.started_at_s
    reported = int(median_per_invitation([(r.invitation, r.round) for r in trusted])) if trusted else 0
    if start_s is not None:
        position = times.position(max(0.0, now_s - start_s))
    elif trusted:
        position = reported
    else:
        position = max([control.reached_round, *(r.round for r in peers if r.is_trusted)])
    by_clock = min(int(position), total_rounds(manifest, control) or int(position))
    return RunTime(
        round=max(by_clock, reported),  # when the data is used up, the last rounds end early
        position=position,
        elapsed_s=times.elapsed_s(position),
        is_running=start_s is not None,
        has_trainers=start_s is not None or bool(trusted),
    )


def unpaused_s(control: Control, *, now_s: float) -> float:
    """The time of the run if it has not paused since this record was signed. `RunTime.elapsed_s` is never much higher."""
    return 0.0 if control.started_at_s is None else max(0.0, now_s - control.started_at_s)


def recent_starts(trainers: Iterable[TrainerRecord], *, now_s: float) -> list[tuple[TrainerRecord, float]]:
    """The records that are recent and have a start time, each with that time."""
    recent = [record for record in trainers if abs(now_s - record.sent_at_s) <= MAX_SILENCE_S]
    return [(record, record.run_started_at_s) for record in recent if record.run_started_at_s is not None]


def confirms(start_s: float, control: Control, times: RoundTimes) -> bool:
    """Whether a trainer with this start time shows that the run has not paused since the control record was signed."""
    if control.is_paused or control.started_at_s is None:
        return False
    return abs(start_s - control.started_at_s) <= times.planned_s


def median_per_invitation(published: PublishedValues) -> float:
    """The lower median of the invitations' lower medians. So many peers of one invitation count as one."""
    return statistics.median_low(invitation_medians(published))


def invitation_medians(published: PublishedValues) -> list[float]:
    """The lower median of each invitation's values."""
    return [statistics.median_low(values) for values in by_invitation(published).values()]


def by_invitation(published: PublishedValues) -> dict[str, list[float]]:
    """The values of each invitation."""
    groups: dict[str, list[float]] = {}
    for invitation, value in published:
        groups.setdefault(invitation, []).append(value)
    return groups
