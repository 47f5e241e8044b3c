"""Counts the new data that verified public peers have trained on, up to their audited speed.

A lease says how much of it is new. Without a lease, a peer reads random shards. If the run reads a quarter of
the data, other peers will read a quarter of those shards too, so three quarters of such tokens count (`_new_fraction`).

Each trusted node that sees the whole swarm adds up all claims by itself, and the ledger keeps the highest sum. So no claim
counts twice, and the count goes on when one of these nodes leaves.

A node that returns compares each peer's total with the one that it has saved. What no other node has counted meanwhile
is its *backlog*. It adds the backlog only as fast as new claims come. Otherwise the run could end at once, before that
training has reached the weights of a trusted node.
"""

import asyncio
import contextlib
import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from pydantic import TypeAdapter

from node.storage.layout import RunFile
from node.swarm.lease_dealer import is_leasable
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import GONE_AFTER_S
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import PeerId
from protocol.run.manifest import MAX_TOTAL_TOKENS
from protocol.run.records import FullModelRecord, LedgerState
from protocol.run.rollbacks import same_history
from protocol.run.sizes import exchange_plan


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimedTokens:
    """One claim: the new tokens in its leases, those outside any lease, and the seconds since its peer's last claim."""

    new: float
    unleased: float
    seconds: float


@dataclass(slots=True, kw_only=True)
class _Count:
    """One node's sum."""

    num_rollbacks: int = 0
    tokens: float = 0.0
    backlog_tokens: float = 0.0
    totals: dict[str, tuple[int, float]] = field(default_factory=dict)
    """For each verified peer, the `total_tokens` and the Unix time of its last claim."""


_COUNT = TypeAdapter(_Count)


class PublicTokens:
    """The count of one node."""

    def __init__(self, node: SwarmNode) -> None:
        self._node = node
        self._facts = node.facts
        self._path = node.resources.folder / RunFile.PUBLIC_TOKENS
        self._count = _Count()
        self._counted_at_s = self._saved_at_s = -math.inf
        with contextlib.suppress(OSError):
            consequence = "some tokens of public peers may not be counted"
            self._count = load_state(self._path, _COUNT.validate_json, consequence=consequence) or _Count()
        self._unverified: dict[PeerId, tuple[ClaimedTokens, float]] = {}
        """Each unverified trainer's last claim, and its Unix time."""

    async def add(self, claimed: Mapping[PeerId, ClaimedTokens], *, trainers: Mapping[PeerId, FullModelRecord]) -> None:
        """Call this after each heartbeat.

        Args:
            claimed: the claims since the last call.
            trainers: all public ones. Without any, this node may be offline.
        """
        node = self._node
        if not (trainers and node.reputations.is_trusted and node.directory.sees_all):
            return
        now_s = asyncio.get_running_loop().time()
        if not same_history(self._count, self._facts.control):
            self._count = _Count(num_rollbacks=self._facts.control.num_rollbacks)
            self._counted_at_s = -math.inf
        if now_s > self._counted_at_s + GONE_AFTER_S:
            self._resume(trainers)
        else:
            self._add_claims(claimed, trainers)
        self._counted_at_s = now_s
        self._note_totals(claimed, trainers)
        if self._count.totals and now_s >= self._saved_at_s + GONE_AFTER_S:
            self._saved_at_s = now_s
            with contextlib.suppress(OSError):
                await asyncio.to_thread(write_state, self._path, _COUNT.dump_json(self._count), is_cache=True)

    def _resume(self, trainers: Mapping[PeerId, FullModelRecord]) -> None:
        """Other nodes may have counted meanwhile, also the claims that we see now."""
        count = self._count
        ledger = self._facts.ledger
        all_missed = new_missed = 0.0
        for peer, record in trainers.items():
            if peer in count.totals:
                tokens, at_s = count.totals[peer]
                missed = min(max(_total(record) - tokens, 0), self._node.reputations.max_tokens_since(peer, at_s))
                all_missed += missed
                new_missed += self._new_fraction(record) * missed
        after_first_epoch = all_missed - max(ledger.epoch_units - ledger.num_used, 0) * ledger.units.mean_tokens
        own_sum = count.tokens + count.backlog_tokens + max(new_missed, after_first_epoch)
        count.tokens = ledger.public_tokens
        count.backlog_tokens = max(own_sum - count.tokens, 0.0)
        count.totals.clear()
        self._unverified.clear()

    def _add_claims(self, claimed: Mapping[PeerId, ClaimedTokens], trainers: Mapping[PeerId, FullModelRecord]) -> None:
        count = self._count
        new_tokens = self._before_verification(trainers)
        for peer, claim in claimed.items():
            if self._node.reputations.max_tokens_per_s(peer):
                new_tokens += self._new_tokens(claim, trainers[peer])
            else:
                self._unverified[peer] = (claim, self._node.resources.unix_time())
        old_tokens = min(new_tokens, count.backlog_tokens)
        count.backlog_tokens -= old_tokens
        count.tokens += new_tokens + old_tokens
        self._facts.add_training(LedgerState(public_tokens=min(int(count.tokens), MAX_TOTAL_TOKENS)))

    def _new_tokens(self, claim: ClaimedTokens, record: FullModelRecord) -> float:
        tokens = claim.new + self._new_fraction(record) * claim.unleased
        return min(tokens, self._node.reputations.max_tokens_per_s(record.peer) * claim.seconds)

    def _new_fraction(self, record: FullModelRecord) -> float:
        """The fraction of a peer's unleased tokens that counts as progress.

        All count if repeats cannot be avoided: after the first epoch, or if the peer can never get its lease.
        """
        ledger = self._facts.ledger
        tokens_per_s = self._node.reputations.max_tokens_per_s(record.peer)
        if ledger.epochs >= 1.0 or not is_leasable(record.wanted_units, tokens_per_s=tokens_per_s, ledger=ledger):
            return 1.0
        return max(1.0 - ledger.units.total / ledger.epoch_units, 0.0)

    def _before_verification(self, trainers: Mapping[PeerId, FullModelRecord]) -> float:
        """What newly verified peers have claimed of the last period. Averaging has replaced their earlier training."""
        total = 0.0
        for peer, (claim, at_s) in list(self._unverified.items()):
            if peer not in trainers:
                del self._unverified[peer]
            elif self._node.reputations.max_tokens_per_s(peer):
                del self._unverified[peer]
                round_s = self._facts.times.length_s(self._node.run_time().round)
                since_s = self._node.resources.unix_time() - exchange_plan(self._facts.manifest).num_slices * round_s
                if (recent_s := min(at_s - since_s, claim.seconds)) > 0.0:
                    total += self._new_tokens(claim, trainers[peer]) * recent_s / claim.seconds
        return total

    def _note_totals(self, claimed: Mapping[PeerId, object], trainers: Mapping[PeerId, FullModelRecord]) -> None:
        totals = self._count.totals
        for peer, record in trainers.items():
            if peer in claimed or peer not in totals:
                totals[peer] = (_total(record), self._node.resources.unix_time())
        self._count.totals = {peer: total for peer, total in totals.items() if self._node.reputations.is_verified(peer)}


def _total(record: FullModelRecord) -> int:
    return 0 if record.commitment is None else record.commitment.total_tokens
