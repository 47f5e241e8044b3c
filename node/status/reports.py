"""What the trusted peers report: whether the run has diverged, and what each invitation does.

Reports of public peers never count, because one person can create any number of them.
"""

from collections.abc import Iterable, Mapping, Sequence

from node.status.document import MAX_INVITATIONS, InvitationStatus
from node.status.store import SeenRecord
from protocol.deadlines import FORGET_AFTER_S
from protocol.run.control import Control
from protocol.run.invitations import Invitation
from protocol.run.records import InvitationNote, TrainerRecord
from protocol.run.rollbacks import same_history
from protocol.run.round_times import RoundTimes

MIN_REFUSED = 12
"""Fewer refusals can be chance."""
MIN_SILENT = 64
"""Honest peers on slow connections often answer too late, but not this often without a single answer in time."""


def trusted_reports(seen: Iterable[SeenRecord], control: Control) -> list[TrainerRecord]:
    """The newest records of trusted trainers, without revoked ones and those from before the last rollback."""
    revoked = set(control.revoked)
    trusted = [
        (record, seen_at_s)
        for record, seen_at_s in ((peer.record, peer.seen_at_s) for peer in seen)
        if isinstance(record, TrainerRecord)
        and record.is_trusted
        and same_history(record, control)
        and not {record.peer, record.machine, record.invitation} & revoked
    ]
    newest_s = max((seen_at_s for _, seen_at_s in trusted), default=0.0)
    # Ages count from the newest report, so that the last ones remain after a run has ended.
    return [record for record, seen_at_s in trusted if seen_at_s >= newest_s - FORGET_AFTER_S]


def usual_lag_rounds(times: RoundTimes) -> int:
    """How far the record of an up-to-date peer may be behind. Records take seconds to arrive, however short the rounds are."""
    return times.num_rounds_in(times.planned_s)


def diverged_majority(reports: Sequence[TrainerRecord], *, times: RoundTimes) -> list[TrainerRecord]:
    """The diverged peers if they are a majority; otherwise none. Only up-to-date peers with a measured loss count."""
    measured = [record for record in reports if record.has_diverged or record.heldout_loss is not None]
    last_round = max((record.round for record in measured), default=0)
    first_round = last_round - 2 * usual_lag_rounds(times)
    voters = [record for record in measured if record.round >= first_round]
    diverged = [record for record in voters if record.has_diverged]
    return diverged if 2 * len(diverged) > len(voters) else []


def invitation_statuses(
    invitations: Iterable[Invitation], reports: Sequence[TrainerRecord], *, num_harmful: Mapping[str, int] | None = None
) -> list[InvitationStatus]:
    """The invitations with reports or harmful peers: harmful ones first, then those with the most exchanges.

    Args:
        num_harmful: the number of harmful peers, by the key of their invitation.
    """
    num_harmful = num_harmful or {}
    notes: dict[str, list[tuple[TrainerRecord, InvitationNote]]] = {key[-8:]: [] for key in num_harmful}
    for record in reports:
        for note in record.invitations:
            notes.setdefault(note.key, []).append((record, note))
    known = {invitation.key[-8:]: invitation for invitation in invitations}
    statuses = [
        _status(known[key], own, num_harmful.get(known[key].key, 0)) for key, own in notes.items() if key in known
    ]
    statuses = [status for status in statuses if status.num_updates or status.num_harmful_peers]
    statuses.sort(
        key=lambda status: (not status.is_harmful, -status.num_harmful_peers, -status.num_updates, status.key)
    )
    return statuses[:MAX_INVITATIONS]


def _status(
    invitation: Invitation, notes: list[tuple[TrainerRecord, InvitationNote]], num_harmful: int
) -> InvitationStatus:
    # A diverged peer refuses good updates too. Peers of the same invitation would be revoked with it.
    evidence = [note for record, note in notes if not record.has_diverged and record.invitation != invitation.key]
    return InvitationStatus(
        key=invitation.key[-8:],
        name=invitation.name,
        is_trusted=invitation.kind == "trusted",
        used=sum(note.used for _, note in notes),
        refused=sum(note.refused for _, note in notes),
        waited=sum(note.broken + note.silent for _, note in notes),
        is_harmful=_is_harmful(evidence),
        num_harmful_peers=num_harmful,
    )


def _is_harmful(notes: list[InvitationNote]) -> bool:
    """Whether most updates are refused, or the peers never answer. A broken transfer may be that of a slow connection."""
    num_refused = sum(note.refused for note in notes)
    num_silent = sum(note.silent for note in notes)
    num_others = sum(note.used + note.broken for note in notes)
    if num_refused >= MIN_REFUSED and num_refused > sum(note.used for note in notes):
        return True
    return num_silent >= MIN_SILENT and num_silent > num_others
