"""The sums over the peers that have left long ago. So the cost of the status document depends only on the other peers."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import NamedTuple, Self

from node.status.document import MAX_CONTRIBUTORS, display_name
from protocol.run.invitations import Invitation
from protocol.run.records import PeerRecord, TrainerRecord


class ContributorKey(NamedTuple):
    """Peers with the same name count together only if they also have the same invitation. So a stranger who copies a name
    gets another row. All peers of a public link share one invitation, so verified peers and others also get separate rows."""

    name: str
    invitation: str
    was_verified: bool
    invitation_name: str
    is_trusted: bool

    @classmethod
    def of(cls, record: PeerRecord, *, was_verified: bool) -> Self:
        """The key of this record's peer."""
        invitation_name = "organiser" if record.certificate is None else record.certificate.invitation.name
        name = display_name(record.name, record.peer)
        return cls(name, record.invitation, was_verified, invitation_name, record.is_trusted)


class FormerPeers:
    """Adds up the last records of peers with a full model. Those of `revoked` peers and invitations are left out."""

    def __init__(self, revoked: Collection[str] = ()) -> None:
        self.revoked = frozenset(revoked)
        self.totals = Counter[str]()
        """`trusted_tokens`, `public_tokens`, and the counters of exchanges and bytes under their names in a record."""
        self.contributions = defaultdict[ContributorKey, Counter[str]](Counter)
        """The `peers` and `tokens` of each contributor that has trained."""
        self.num_revoked = Counter[Invitation]()
        """The number of peers that are left out, by invitation."""
        self._largest: list[ContributorKey] | None = None

    def add(self, record: TrainerRecord, *, was_verified: bool, sign: int = 1) -> None:
        """Count a record. With a `sign` of -1, this is undone."""
        if not self.revoked.isdisjoint((record.peer, record.invitation)):
            if record.certificate is not None:
                self.num_revoked[record.certificate.invitation] += sign
            return
        self.totals["trusted_tokens" if record.is_trusted else "public_tokens"] += sign * record.tokens
        for name in ("exchanges_ok", "exchanges_failed", "sent_bytes", "received_bytes"):
            self.totals[name] += sign * getattr(record, name)
        if record.tokens:
            key = ContributorKey.of(record, was_verified=was_verified)
            self.contributions[key].update(peers=sign, tokens=sign * record.tokens)
            if not self.contributions[key]["peers"]:
                del self.contributions[key]
            self._largest = None

    @property
    def largest(self) -> list[ContributorKey]:
        """The contributors with the most tokens."""
        if self._largest is None:
            tokens = ((-sums["tokens"], key) for key, sums in self.contributions.items())
            self._largest = [key for _, key in heapq.nsmallest(MAX_CONTRIBUTORS, tokens)]
        return self._largest
