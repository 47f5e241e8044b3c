"""Says why a peer is paused, slow or refused, from its own record and from what its partners report."""

from collections.abc import Iterable, Mapping
from statistics import median

from node.status.document import PeerStatus, Reason
from node.status.store import SeenRecord
from protocol.identity import PeerId
from protocol.run.records import ExchangeNote, PeerRecord

SLOW_SHARE = 0.5
"""A peer is slow if it has less than this share of the median speed in its stage."""
RECENT_ROUNDS = 2
"""Reports of exchanges are ignored if they are more than this many base rounds before or after the swarm's round."""

_SENTENCES: dict[Reason, str] = {
    "owner": "Its owner has paused it.",
    "schedule": "It is outside the hours that its owner has chosen.",
    "battery": "It waits until it is plugged in again.",
    "load": "It waits while other programs need the CPU or the memory.",
    "quota": "It has used the traffic that its owner allows in a month.",
    "disk": "The run needs more disk space than its owner allows.",
    "rate": "The run needs a faster connection than its owner allows.",
    "silent": "It has stopped reporting. It may have lost its network connection or its power.",
    "refused": "A partner reports that it refused this peer's weights, because they differ too much or raise the loss.",
    "behind": "It is several rounds behind, and trains alone until it has caught up.",
    "connection": "Its last exchanges failed. Its connection or that of its partners is too slow or breaks.",
    "duty": "Its owner lets it compute {duty} % of the time.",
    "throttled": "Its owner limits its traffic, so it may have fewer partners.",
    "slow": "It computes less than half as fast as a typical peer.",
}


def with_reasons(
    peers: list[PeerStatus], latest: Mapping[PeerId, SeenRecord], *, swarm_round: int, pace: int
) -> list[PeerStatus]:
    """The same peers, with `reason` and `why` where there is one. `pace` is the number of rounds per base round."""
    reports = _newest_reports((seen.record for seen in latest.values()), swarm_round=swarm_round, pace=pace)
    speeds: dict[int | None, list[float]] = {}
    for peer in peers:
        if peer.state == "training" and peer.tokens_per_s:
            speeds.setdefault(peer.stage, []).append(peer.tokens_per_s)
    typical = {stage: median(each) for stage, each in speeds.items()}

    def explained(peer: PeerStatus) -> PeerStatus:
        record = latest[PeerId(peer.peer)].record
        reason: Reason | None = "silent" if peer.state == "silent" else record.pause_reason
        if peer.state == "training":
            reason = _exchange_problem(record, reports.get(peer.peer), swarm_round, pace)
            reason = reason or _slowness(record, typical.get(peer.stage, 0.0))
        if reason is None:
            return peer
        why = _SENTENCES[reason].format(duty=record.duty)
        if reason == "slow" and peer.standing in ("trusted", "verified"):
            why += " Its work still counts."
        return peer.model_copy(update={"reason": reason, "why": why})

    return list(map(explained, peers))


def _newest_reports(records: Iterable[PeerRecord], *, swarm_round: int, pace: int) -> dict[str | None, ExchangeNote]:
    """For each peer, the newest exchange that one of its partners reports. Within a round, a refusal comes first."""
    notes = [
        note for record in records for note in record.recent if abs(note.round - swarm_round) <= RECENT_ROUNDS * pace
    ]
    notes.sort(key=lambda note: (note.round, note.outcome == "refused"))
    return {note.partner: note for note in notes}


def _exchange_problem(record: PeerRecord, report: ExchangeNote | None, swarm_round: int, pace: int) -> Reason | None:
    if report is not None and report.outcome == "refused":
        return "refused"
    if swarm_round - record.round > pace:
        return "behind"
    if len(record.recent) >= 2 and all(note.outcome in ("timeout", "lost") for note in record.recent[-2:]):
        return "connection"
    return None


def _slowness(record: PeerRecord, typical_tokens_per_s: float) -> Reason | None:
    if record.duty < 100:
        return "duty"
    if 0.0 < record.tokens_per_s < SLOW_SHARE * typical_tokens_per_s:
        return "slow"
    return "throttled" if record.is_throttled else None
