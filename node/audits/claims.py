"""Follows the commitments in the records of public peers, for the audits and for the count of their tokens.

A commitment is a *claim* only if it begins after all earlier ones of its peer, follows this node's data plan, names only
leases that its peer may use, and is large enough for an audit. Its speed comes from our own clock.
"""

import asyncio
from dataclasses import dataclass

from averaging.config import DEFAULT_CONFIG, AuditConfig
from node.audits.public_tokens import ClaimedTokens, PublicTokens
from node.data.public_order import tokens_between
from node.swarm.swarm_node import SwarmNode
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId
from protocol.run.leases import is_valid_lease
from protocol.run.records import Commitment, FullModelRecord, PlacedLease, of_role
from protocol.run.rollbacks import RollbackWatch


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """A valid commitment. `seconds` is the time since the peer's last one, and at least `sync.planned_round_s`."""

    peer: PeerId
    invitation: str
    commitment: Commitment
    tokens: float
    seconds: float


@dataclass(slots=True, kw_only=True)
class _Seen:
    """The end of a peer's last commitment, and the loop time at which that appeared."""

    end: float
    at_s: float
    placed: PlacedLease | None = None
    """The newest lease in its claims."""


class Claims:
    """The claims that one node has seen."""

    def __init__(self, node: SwarmNode, config: AuditConfig = DEFAULT_CONFIG.defence.audit) -> None:
        self.newest: dict[PeerId, Claim] = {}
        """For each peer that trains now, its newest claim, until the auditor takes it."""
        self._node = node
        self._facts = node.facts
        self._min_tokens = config.num_sequences * self._facts.manifest.inner.sequence_tokens
        self._seen = BoundedTable[PeerId, _Seen](priority_of=lambda peer, _: node.membership.priority(peer))
        self._trainers: set[PeerId] = set()
        self._ledger = self._facts.ledger
        self._rollbacks = RollbackWatch(self._facts.control)
        self._tokens = PublicTokens(node)

    async def poll(self) -> None:
        """Read the newest records."""
        now_s = asyncio.get_running_loop().time()
        if self._rollbacks.notices_rollback(self._facts.control):  # the count begins again
            self._seen.clear()
            self.newest.clear()
        trainers = of_role(FullModelRecord, self._node.directory.trainers)
        trainers = {peer: record for peer, record in trainers.items() if not record.is_trusted}
        for seen in filter(None, map(self._seen.get, trainers.keys() - self._trainers)):
            seen.at_s = now_s  # a pause does not make a peer slower
        self._trainers = set(trainers)
        self.newest = {peer: claim for peer, claim in self.newest.items() if peer in trainers}
        claimed = {}
        for peer, record in trainers.items():
            last = self._seen.get(peer)
            if (claim := self._new_claim(peer, record, now_s=now_s)) is not None:
                self.newest[peer] = claim
                if last is not None:  # with `claim.seconds`, many commitments per round would multiply a peer's limit
                    claimed[peer] = self._tokens_of(claim, seconds=now_s - last.at_s)
        await self._tokens.add(claimed, trainers=trainers)

    def _tokens_of(self, claim: Claim, *, seconds: float) -> ClaimedTokens:
        leased = repeated = 0.0
        start = claim.commitment.start
        for placed in claim.commitment.leases:  # a position counts once, even if a peer places two leases on it
            start = max(start, placed.start)
            if (end := min(claim.commitment.end, placed.end)) > start:
                tokens = tokens_between(start, end, self._ledger.units)
                leased += tokens
                repeated += tokens * min(placed.lease.num_repeated / placed.lease.num_units, 1.0)
                start = end
        return ClaimedTokens(new=leased - repeated, unleased=claim.tokens - leased, seconds=seconds)

    def _new_claim(self, peer: PeerId, record: FullModelRecord, *, now_s: float) -> Claim | None:
        commitment, last = record.commitment, self._seen.get(peer)
        end = 0.0 if commitment is None else commitment.end
        if last is not None and end <= last.end:
            return None
        seen = self._seen[peer] = _Seen(end=end, at_s=now_s, placed=None if last is None else last.placed)
        data = self._facts.control.data
        if last is None or commitment is None or not last.end <= commitment.start < commitment.end:
            return None
        tokens = tokens_between(commitment.start, commitment.end, self._ledger.units)
        if commitment.plan != (data and data.plan) or tokens < self._min_tokens:
            return None
        for placed in commitment.leases:
            if placed != seen.placed and not self._may_begin(placed, record, after=seen.placed):
                return None
            seen.placed = placed
        return Claim(
            peer=peer,
            invitation=record.invitation,
            commitment=commitment,
            tokens=tokens,
            seconds=max(now_s - last.at_s, self._facts.manifest.sync.planned_round_s),
        )

    def _may_begin(self, placed: PlacedLease, record: FullModelRecord, *, after: PlacedLease | None) -> bool:
        """Each lease can be used once."""
        is_new = after is None or placed.lease.asked_at_s > after.lease.asked_at_s
        return is_new and is_valid_lease(placed.lease, holder=record, membership=self._node.membership)
