"""The trusted nodes that audit for the whole swarm: which one audits a peer, and how long the queue is.

Each of them publishes an `AuditorNote`. All nodes read the same notes, so they need no further messages.
"""

import hashlib
import math
from collections.abc import Iterable

from protocol.run.records import AuditorNote, PeerRecord, WeightsRecord


class Auditors:
    """The auditors among the records of some live nodes. The notes of public peers are ignored."""

    def __init__(self, records: Iterable[PeerRecord]) -> None:
        self.notes: dict[str, AuditorNote] = {
            record.peer: record.auditor
            for record in records
            if isinstance(record, WeightsRecord) and record.auditor is not None
            if record.is_trusted and record.state in ("training", "serving")
        }

    @property
    def max_audits_per_s(self) -> float:
        """The audits per second of all auditors, with their largest budgets."""
        return sum(1.0 / note.min_audit_s for note in self.notes.values())

    @property
    def num_waiting(self) -> int:
        """The unverified peers in the queue. The fastest auditor has the newest count."""
        return min(self.notes.values(), key=lambda note: note.min_audit_s).num_waiting if self.notes else 0

    @property
    def wait_s(self) -> float:
        """The time to audit all waiting peers, and at least one, with the present budgets; infinite without auditors."""
        audits_per_s = sum(1.0 / note.audit_s for note in self.notes.values())
        return max(self.num_waiting, 1) / audits_per_s if self.notes else math.inf

    @property
    def min_wait_s(self) -> float:
        """Like `wait_s`, with the largest budgets, which a queue of honest peers soon earns."""
        return max(self.num_waiting, 1) / self.max_audits_per_s if self.notes else math.inf

    def share_of(self, auditor: str) -> float:
        """The fraction of the peers that are assigned to this node."""
        note = self.notes.get(auditor)
        return 0.0 if note is None else 1.0 / note.min_audit_s / self.max_audits_per_s

    def assigned_to(self, peer: str) -> str | None:
        """Weighted rendezvous hashing. Few peers change their auditor if a speed changes, or if an auditor leaves."""

        def cost(auditor: str) -> float:
            draw = int.from_bytes(hashlib.sha256(f"{auditor}/{peer}".encode()).digest()[:6])
            return -math.log((draw + 1) / 2**48) * self.notes[auditor].min_audit_s

        return min(self.notes, key=cost, default=None)
