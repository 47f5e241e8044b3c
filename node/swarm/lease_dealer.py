"""The node that publishes the census also deals leases of work units (protocol/run/leases.py).

Each peer says in its record how many work units it wants, so leases fit any speed. Fixed shares of the data would not:
they move whenever a peer comes or goes, and fast peers collide when they help with the rest.

Leases are only advice. A peer without one trains on, and at worst repeats data. So the dealer keeps nothing on disk.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from averaging.defence.reputations import Reputations
from protocol.deadlines import GONE_AFTER_S, LEASE_S, MINUTE_S
from protocol.identity import Identity, PeerId
from protocol.run.leases import MIN_CROWD, bounds_of, is_valid_lease, sign_lease, split_ranges
from protocol.run.ledger import Ledger
from protocol.run.membership import Membership
from protocol.run.records import (
    MAX_LEASE_RANGES,
    MAX_PUBLIC_LEASES,
    MAX_TRUSTED_LEASES,
    CensusRecord,
    Commitment,
    FullModelRecord,
    Leases,
    PublicLease,
    ranges_of,
    tail_of,
)
from protocol.run.rollbacks import RollbackWatch, same_history

MAX_PUBLIC_LEASE_S = 30 * MINUTE_S
"""A public peer's lease has at most the shards that it can train in this time, at the highest speed that is believed."""
MAX_EPOCH_FRACTION = 0.25
"""A peer that wants more of an epoch soon reads all data anyway, and keeps its own order."""
MAX_OPEN_LEASES = 2
"""The one that a public peer reads, and the next."""
PATIENCE_FACTOR = 4
"""A public peer must claim its lease within this many times the shortest possible time."""


class LeaseDealer:
    """Makes the field `leases` of the census."""

    def __init__(self, membership: Membership, *, identity: Identity, reputations: Reputations) -> None:
        self._facts = membership.facts
        self._trusted = TrustedLeases(self._facts.ledger)
        self._public = PublicLeases(membership, identity=identity, reputations=reputations)
        self._rollbacks = RollbackWatch(self._facts.control)
        self._dealt_at_s = -math.inf

    def deal(self, trainers: Mapping[PeerId, FullModelRecord], *, last: CensusRecord | None, now_s: float) -> None:
        """Answer the requests of all trainers of the swarm. `last` is the newest census, which may be another node's."""
        public = {peer: record for peer, record in trainers.items() if not record.is_trusted}
        if self._rollbacks.notices_rollback(self._facts.control) or now_s > self._dealt_at_s + GONE_AFTER_S:
            self._trusted = TrustedLeases(self._facts.ledger)
            self._public.take_over(public.values())
        self._dealt_at_s = now_s
        if last is not None and same_history(last, self._facts.control):
            self._public.end = max(self._public.end, last.leases.public_end)
        self._public.deal(public, now_s=now_s)
        wanted = {peer: r.wanted_units for peer, r in trainers.items() if r.is_trusted and not r.is_cut_off}
        # A few peers see each other's marks in time. Beside public leases, they must stay at the start of the epoch.
        has_buckets = last is not None and last.levels.verified > 0
        is_needed = has_buckets or len(wanted) >= MIN_CROWD or self._public.has_holders
        self._trusted.deal(wanted if is_needed else {}, now_s=now_s)

    def leases_of(self, peers: Iterable[PeerId]) -> Leases:
        """The result of the last `deal` for the peers of one bucket. The newest public leases come first."""
        listed = set(peers)
        trusted = [(tail_of(peer), bounds) for peer, bounds in self._trusted.bounds.items() if peer in listed]
        public = [(tail_of(peer), lease) for peer, lease in self._public.offers.items() if peer in listed]
        return Leases(
            trusted=dict(trusted[:MAX_TRUSTED_LEASES]),
            trusted_end=self._trusted.end,
            public=dict(public[:MAX_PUBLIC_LEASES]),
            public_end=self._public.end,
        )


class TrustedLeases:
    """A trusted peer holds a work unit until it marks it, leaves, or has let it wait for too long."""

    def __init__(self, ledger: Ledger) -> None:
        self.bounds: dict[PeerId, list[int]] = {}
        self.end = 0
        """`bounds` and `end` are the fields `trusted` and `trusted_end` of `Leases`."""
        self._ledger = ledger
        self._holders: dict[int, tuple[PeerId, float]] = {}
        """For each leased work unit, its peer and the time at which that lease expires."""

    def deal(self, wanted: Mapping[PeerId, int], *, now_s: float) -> None:
        """Fill each lease up to the wanted size. If too few work units are free, all peers get the same fraction."""
        free = [*itertools.filterfalse(self._ledger.is_marked, self._ledger.window)] if wanted else []
        held = {unit: self._holders[unit] for unit in free if unit in self._holders}
        late = {peer for peer, until_s in held.values() if now_s > until_s}
        self._holders = {unit: lease for unit, lease in held.items() if lease[0] in wanted and now_s <= lease[1]}
        sizes = Counter(peer for peer, _ in self._holders.values())
        unleased = (unit for unit in free if unit not in self._holders)
        fraction = min(1.0, len(free) / max(sum(wanted.values()), 1))
        # The oldest work units hold back the ledger's window, so they go to the peers that will take them soonest.
        for peer in sorted(wanted, key=lambda peer: (peer in late, (sizes[peer] + 1) / (wanted[peer] + 1))):
            for unit in itertools.islice(unleased, max(math.ceil(fraction * wanted[peer]) - sizes[peer], 0)):
                self._holders[unit] = (peer, now_s + 2 * LEASE_S)
        self.end = max(self._holders, default=-1) + 1
        self.bounds = self._as_bounds(free)

    def _as_bounds(self, free: list[int]) -> dict[PeerId, list[int]]:
        """A range may span marked work units, because its peer skips those anyway."""
        peers = {unit: peer for unit, (peer, _) in self._holders.items()}
        ranges = defaultdict(list)
        for peer, group in itertools.groupby(free, key=peers.get):
            offsets = [unit - free[0] for unit in group]
            if peer is not None:
                ranges[peer].append(range(offsets[0], offsets[-1] + 1))
        return {peer: bounds_of(own[:MAX_LEASE_RANGES]) for peer, own in ranges.items()}


@dataclass(slots=True, kw_only=True)
class _OpenLease:
    """A public peer's lease that is not completely claimed yet."""

    lease: PublicLease
    until_s: float
    num_claimed: float = 0.0
    """The positions that were claimed, from its beginning and without a gap."""
    end: float = math.inf
    """The position at which it ends, once a commitment has named it."""

    def follow(self, commitment: Commitment) -> None:
        for placed in commitment.leases:
            if placed.lease == self.lease:
                self.end = placed.end
                if commitment.start - placed.start <= self.num_claimed:
                    self.num_claimed = commitment.end - placed.start
            elif placed.lease.asked_at_s > self.lease.asked_at_s:
                self.end = min(self.end, placed.start)


class PublicLeases:
    """A verified peer gets whole shards, at most at its audited speed. Those that it does not claim are dealt again."""

    def __init__(self, membership: Membership, *, identity: Identity, reputations: Reputations) -> None:
        self.offers: dict[PeerId, PublicLease] = {}
        """The leases for which their peers still wait, newest first."""
        self.end = 0
        """No work unit from this number on has been dealt."""
        self._membership = membership
        self._ledger = membership.facts.ledger
        self._identity = identity
        self._reputations = reputations
        self._returned: list[range] = []
        self._open: dict[PeerId, list[_OpenLease]] = {}
        """The peer with the newest lease is at the end."""
        self._next_at_s: dict[PeerId, float] = {}
        """The earliest time of a peer's next lease."""

    @property
    def has_holders(self) -> bool:
        return bool(self._open)

    def take_over(self, trainers: Iterable[FullModelRecord]) -> None:
        """Forget all leases, and go on after those that any dealer is known to have dealt."""
        self._returned.clear()
        self._open.clear()
        self._next_at_s.clear()
        self.end = self._whole_shards(self._ledger.public_tokens / self._ledger.units.mean_tokens)
        for record in trainers:
            for placed in record.commitment.leases if record.commitment else ():
                if is_valid_lease(placed.lease, holder=record, membership=self._membership):
                    self.end = max(self.end, *placed.lease.bounds)

    def deal(self, trainers: Mapping[PeerId, FullModelRecord], *, now_s: float) -> None:
        """Close the leases that have ended, and answer the requests of these public peers."""
        self._next_at_s = {peer: at_s for peer, at_s in self._next_at_s.items() if now_s < at_s}
        for peer in list(self._open):
            self._close_ended(peer, trainers.get(peer), now_s=now_s)
        for peer, record in trainers.items():
            may_ask = peer not in self._next_at_s and len(self._open.get(peer, ())) < MAX_OPEN_LEASES
            if record.wanted_units and may_ask:
                self._grant(peer, record, now_s=now_s)
        self.offers = {
            peer: leases[-1].lease
            for peer, leases in reversed(self._open.items())
            if trainers[peer].wanted_units and leases[-1].end == math.inf
        }

    def _close_ended(self, peer: PeerId, record: FullModelRecord | None, *, now_s: float) -> None:
        commitment = record.commitment if record and self._reputations.last_verdict(peer) == "verified" else None
        for held in list(self._open[peer]):
            if commitment is not None:
                held.follow(commitment)
            if record is None or now_s > held.until_s or (commitment and commitment.end >= held.end):
                num_done = self._whole_shards(max(held.num_claimed - held.lease.num_units, 0))  # with both halves
                self._returned += split_ranges(ranges_of(held.lease.bounds), num_done)[1]
                self._open[peer].remove(held)
        if not self._open[peer]:
            del self._open[peer]

    def _grant(self, peer: PeerId, record: FullModelRecord, *, now_s: float) -> None:
        """All or nothing. In a shorter lease, the peer would train its control sequences too soon, and fail audits."""
        units = self._ledger.units
        num_units = self._whole_shards(record.wanted_units + units.num_parts - 1)
        units_per_s = self._reputations.max_tokens_per_s(peer) / units.mean_tokens
        limit = min(units.num_parts + units_per_s * MAX_PUBLIC_LEASE_S, MAX_EPOCH_FRACTION * self._ledger.epoch_units)
        if not units_per_s or num_units > limit:
            return
        num_old = min(num_units, sum(map(len, self._returned[: MAX_LEASE_RANGES - 1])))
        ranges, self._returned = split_ranges(self._returned, num_old)
        if num_new := num_units - num_old:
            ranges.append(range(self.end, self.end + num_new))
            self.end += num_new
        min_s = max(num_units / units_per_s, LEASE_S)
        self._next_at_s[peer] = now_s + min_s
        lease = sign_lease(ranges, holder=record, dealer=self._identity)
        held = _OpenLease(lease=lease, until_s=now_s + LEASE_S + PATIENCE_FACTOR * min_s)
        self._open[peer] = [*self._open.pop(peer, ()), held]

    def _whole_shards(self, num_units: float) -> int:
        """Rounded down. Each key has its own order of a shard's sequences, so two peers cannot divide a shard."""
        return int(num_units) - int(num_units) % self._ledger.units.num_parts
