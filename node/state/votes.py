"""Which snapshots can be trusted.

Each peer that lists a snapshot in its record counts as a vote for it. Honest peers list only their own weights, and
snapshots that have passed their loss check.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from protocol.identity import PeerId
from protocol.records import PeerRecord, SnapshotRef

NUM_VOTES = 3
"""Votes that a snapshot needs before a new peer uses it. With up to three trainers, more than half of them suffice."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A snapshot and the peers that list it."""

    ref: SnapshotRef
    voters: tuple[PeerId, ...]


def choose_snapshots(trainers: Mapping[PeerId, PeerRecord]) -> list[Candidate]:
    """Snapshots that a new peer may use, newest first. If there are exactly three trainers, two votes are enough, but
    snapshots with three votes come first. Snapshots with too few votes, or of a future round, may be fakes and are ignored."""
    votes: dict[SnapshotRef, list[PeerId]] = {}
    for peer, record in trainers.items():
        for ref in set(record.snapshots):
            votes.setdefault(ref, []).append(peer)
    rounds = sorted(record.round for record in trainers.values())
    newest = rounds[len(rounds) // 2] if rounds else 0
    quorum, majority = min(NUM_VOTES, len(trainers)), len(trainers) // 2 + 1
    candidates = [Candidate(ref, tuple(sorted(voters))) for ref, voters in votes.items() if ref.round <= newest + 1]
    credible = [each for each in candidates if len(each.voters) >= min(quorum, majority)]
    return sorted(credible, key=lambda each: (len(each.voters) < quorum, -each.ref.round, each.ref.root))
