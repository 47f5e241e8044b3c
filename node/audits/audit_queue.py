"""Decides which public peer a node audits next.

Each peer is assigned to one trusted auditor (protocol/run/auditors.py). Other nodes audit a newcomer
only after it has waited for a while, so they replace an auditor that is slow or cannot reach it.
Public nodes wait longest, unless no trusted auditor keeps up.

Renewals and newcomers take turns. If newcomers came first, idle keys could delay the audit of a
verified peer until a known time. Only a pass that is about to expire does not wait for its turn.
"""

import asyncio
import random
from collections.abc import Collection, Iterable

from averaging.defence.reputations import Reputations
from node.audits.claims import Claim
from protocol.identity import PeerId
from protocol.run.auditors import Auditors

PATIENCE_FACTOR = 2
"""A trusted node leaves a newcomer to its auditor for this long, in multiples of `sync.planned_round_s`. A public node
does the same with a late renewal."""
PUBLIC_PATIENCE_FACTOR = 10
"""A public node leaves a newcomer to the trusted auditors for this long, if they can audit their queue in that time."""


class AuditQueue:
    """The peers whose audit is due, as the node `own` sees them. Other nodes must be unable to predict `dice`."""

    def __init__(self, reputations: Reputations, *, own: PeerId, round_s: float, dice: random.Random) -> None:
        self._reputations = reputations
        self._own = own
        self._round_s = round_s
        self._dice = dice
        self._auditors = Auditors([])
        self._due_since_s: dict[PeerId, float] = {}
        self._was_renewal = False

    @property
    def num_newcomers(self) -> int:
        """The peers in the queue that do not count now."""
        return sum(not self._reputations.uses_updates_of(peer) for peer in self._due_since_s)

    @property
    def has_renewals(self) -> bool:
        """Whether newcomers get only every second turn."""
        return any(map(self._reputations.uses_updates_of, self._due_since_s))

    def update(self, peers: Iterable[PeerId], auditors: Auditors) -> None:
        """Call this after each heartbeat, with the peers that have a claim which is not audited yet."""
        now_s = asyncio.get_running_loop().time()
        self._auditors = auditors
        due = filter(self._reputations.is_audit_due, peers)
        self._due_since_s = {peer: self._due_since_s.get(peer, now_s) for peer in due}

    def choose(self, claims: Iterable[Claim]) -> Claim | None:
        """The claim to audit now, if any. Call `remove` after its audit."""
        reputations = self._reputations
        due = [claim for claim in claims if claim.peer in self._due_since_s]
        assigned = {claim.peer for claim in due if self._is_assigned(claim.peer)}
        due = [claim for claim in due if claim.peer in assigned or self._has_waited(claim.peer)]
        self._dice.shuffle(due)  # so that two nodes seldom help with the same peer
        renewals = [claim for claim in due if reputations.uses_updates_of(claim.peer)]
        newcomers = [claim for claim in due if not reputations.uses_updates_of(claim.peer)]
        late = [claim for claim in renewals if reputations.is_renewal_late(claim.peer)]
        self._was_renewal = bool(late or (renewals and not (newcomers and self._was_renewal)))
        if self._was_renewal:
            return self._first_of(late or renewals, assigned)
        if not newcomers:
            return None
        invitation = self._dice.choice(sorted({claim.invitation for claim in newcomers}))  # however many keys it has
        newcomers = [claim for claim in newcomers if claim.invitation == invitation]
        promising = [claim for claim in newcomers if reputations.evidence(claim.peer) > 0.0]
        return self._first_of(promising or newcomers, assigned)

    def remove(self, peer: PeerId) -> None:
        """If this peer needs another audit, it then waits at the end of the queue."""
        self._due_since_s.pop(peer, None)

    def _first_of(self, claims: list[Claim], assigned: Collection[PeerId]) -> Claim:
        own = (claim for claim in claims if claim.peer in assigned)
        return min(own, key=lambda claim: self._due_since_s[claim.peer], default=claims[0])

    def _is_assigned(self, peer: PeerId) -> bool:
        return self._own in self._auditors.notes and self._auditors.assigned_to(peer) == self._own

    def _has_waited(self, peer: PeerId) -> bool:
        return asyncio.get_running_loop().time() >= self._due_since_s[peer] + self._patience_s(peer)

    def _patience_s(self, peer: PeerId) -> float:
        reputations = self._reputations
        is_renewal = reputations.uses_updates_of(peer)
        if not self._auditors.notes or reputations.evidence(peer) > 0.0:
            return 0.0
        if reputations.is_trusted:  # each has its own secret time for a renewal, so two seldom meet
            note = self._auditors.notes.get(self._own)
            return 0.0 if is_renewal else PATIENCE_FACTOR * self._round_s + (note.min_audit_s if note else 0.0)
        if self._auditors.min_wait_s > PUBLIC_PATIENCE_FACTOR * self._round_s:
            return 0.0
        return (PATIENCE_FACTOR if is_renewal else PUBLIC_PATIENCE_FACTOR) * self._round_s
