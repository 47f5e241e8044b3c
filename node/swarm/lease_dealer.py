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
from protocol.run.leases import MIN_CROWD, bounds_of, is_valid_lease, merge_ranges, sign_lease, split_ranges
from protocol.run.ledger import Ledger
from protocol.run.membership import Membership
from protocol.run.records import (
    MAX_LEASE_RANGES,
    MAX_PUBLIC_LEASES,
    MAX_REPEATED_UNITS,
    MAX_TRUSTED_LEASES,
    CensusRecord,
    Commitment,
    FullModelRecord,
    Leases,
    PublicLease,
    census_name,
    ranges_of,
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
MAX_NEWCOMER_FRACTION = 0.2
MAX_NEWCOMER_S = 120 * MINUTE_S
"""Keys cost nothing, so peers without a verdict together hold at most this fraction of the data that the run still needs,
and at most what the swarm trains in this time."""
MIN_CLAIMS_PER_LEASE = 2.5
"""The shortest lease lasts for this many commitments. So a newcomer's first one can still be audited."""


def is_leasable(num_units: int, *, tokens_per_s: float, ledger: Ledger) -> bool:
    """Whether a public peer with this speed can get a lease if it asks for this many work units."""
    units = ledger.units
    by_speed = units.num_parts + tokens_per_s * MAX_PUBLIC_LEASE_S / units.mean_tokens
    num_shards = math.ceil(num_units / units.num_parts)
    return num_shards * units.num_parts <= min(by_speed, MAX_EPOCH_FRACTION * ledger.epoch_units)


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
        swarm_tokens_per_s = 0.0 if last is None else last.count.tokens_per_s
        last_end = last.leases.public_end if last is not None and same_history(last, self._facts.control) else 0
        public = {peer: record for peer, record in trainers.items() if not record.is_trusted}
        if self._rollbacks.notices_rollback(self._facts.control) or now_s > self._dealt_at_s + GONE_AFTER_S:
            self._trusted = TrustedLeases(self._facts.ledger)
            self._public.take_over(public.values(), end=last_end)
        self._dealt_at_s = now_s
        self._public.end = max(self._public.end, last_end)
        self._public.deal(public, swarm_tokens_per_s=swarm_tokens_per_s, now_s=now_s)
        wanted = {peer: r.wanted_units for peer, r in trainers.items() if r.is_trusted and not r.is_cut_off}
        # A few peers see each other's marks in time. Beside public leases, they must stay at the start of the epoch.
        has_buckets = last is not None and last.levels.verified > 0
        is_needed = has_buckets or len(wanted) >= MIN_CROWD or self._public.has_holders
        self._trusted.deal(wanted if is_needed else {}, now_s=now_s)

    def leases_of(self, peers: Iterable[PeerId]) -> Leases:
        """The result of the last `deal` for the peers of one bucket."""
        listed = set(peers)
        trusted = [(census_name(peer), bounds) for peer, bounds in self._trusted.bounds.items() if peer in listed]
        public = [(census_name(peer), lease) for peer, lease in self._public.offers.items() if peer in listed]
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
    """A public peer gets whole shards. They are dealt again unless it claims them, and is verified when the lease ends."""

    def __init__(self, membership: Membership, *, identity: Identity, reputations: Reputations) -> None:
        self.offers: dict[PeerId, PublicLease] = {}
        """The leases for which their peers still wait: those of verified peers first, and then the newest first."""
        self.end = 0
        """No work unit from this number on has been dealt."""
        self._membership = membership
        self._ledger = membership.facts.ledger
        self._identity = identity
        self._reputations = reputations
        self._claim_s = max(membership.facts.manifest.sync.planned_round_s, LEASE_S)
        self._returned: list[range] = []
        self._num_repeated = 0.0
        """How much of the returned work units was read, and so has already been counted. Later leases deduct it."""
        self._num_forgotten = 0
        """The work units that earlier dealers have dealt, and that may never be read."""
        self._open: dict[PeerId, list[_OpenLease]] = {}
        """The peer with the newest lease is at the end."""
        self._next_at_s: dict[PeerId, float] = {}
        """The earliest time of a peer's next lease."""

    @property
    def has_holders(self) -> bool:
        return bool(self._open)

    def take_over(self, trainers: Iterable[FullModelRecord], *, end: int = 0) -> None:
        """Forget all leases, and go on after those that any dealer is known to have dealt."""
        self._returned.clear()
        self._num_repeated = 0.0
        self._open.clear()
        self._next_at_s.clear()
        num_counted = self._whole_shards(self._ledger.public_tokens / self._ledger.units.mean_tokens)
        self.end = max(num_counted, end)
        for record in trainers:
            for placed in record.commitment.leases if record.commitment else ():
                if is_valid_lease(placed.lease, holder=record, membership=self._membership):
                    self.end = max(self.end, *placed.lease.bounds)
        self._num_forgotten = self.end - num_counted

    def deal(self, trainers: Mapping[PeerId, FullModelRecord], *, swarm_tokens_per_s: float, now_s: float) -> None:
        """Close the leases that have ended, and answer the requests of these public peers."""
        self._next_at_s = {peer: at_s for peer, at_s in self._next_at_s.items() if now_s < at_s}
        for peer in list(self._open):
            self._close_ended(peer, trainers.get(peer), now_s=now_s)
        num_spare = self._spare_for_newcomers(swarm_tokens_per_s)
        for peer, record in trainers.items():
            if not self._may_ask(peer, record):
                continue
            num_units = self._size_for(record, swarm_tokens_per_s=swarm_tokens_per_s)
            if not self._reputations.is_verified(peer):
                if num_units > num_spare:
                    continue
                num_spare -= num_units
            self._grant(peer, record, num_units, now_s=now_s)
        waiting = [peer for peer, own in self._open.items() if trainers[peer].wanted_units and own[-1].end == math.inf]
        waiting.sort(key=self._reputations.is_verified)
        self.offers = {peer: self._open[peer][-1].lease for peer in reversed(waiting)}

    def _may_ask(self, peer: PeerId, record: FullModelRecord) -> bool:
        if not record.wanted_units or peer in self._next_at_s or len(self._open.get(peer, ())) >= MAX_OPEN_LEASES:
            return False
        tokens_per_s = self._max_tokens_per_s(record)
        return tokens_per_s > 0.0 and is_leasable(record.wanted_units, tokens_per_s=tokens_per_s, ledger=self._ledger)

    def _max_tokens_per_s(self, record: FullModelRecord) -> float:
        """The believed speed; before a peer's first verdict, the one that it claims."""
        is_new = self._reputations.last_verdict(record.peer) is None
        return record.tokens_per_s if is_new else self._reputations.max_tokens_per_s(record.peer)

    def _spare_for_newcomers(self, swarm_tokens_per_s: float) -> float:
        """The number of work units that peers without a verdict may still get. Those that they may have skipped count too."""
        ledger = self._ledger
        num_needed = min(ledger.epoch_units, ledger.units.total - ledger.num_used if ledger.units.total else math.inf)
        limit = min(MAX_NEWCOMER_FRACTION * num_needed, MAX_NEWCOMER_S * swarm_tokens_per_s / ledger.units.mean_tokens)
        unverified = (leases for peer, leases in self._open.items() if not self._reputations.is_verified(peer))
        num_held = sum(held.lease.num_units for own in unverified for held in own)
        return limit - num_held - sum(map(len, self._returned)) - self._num_forgotten

    def _size_for(self, record: FullModelRecord, *, swarm_tokens_per_s: float) -> int:
        """The request, but at most half of this peer's share of the rest of the run. So all leases end at about the same time."""
        ledger = self._ledger
        num_units = float(record.wanted_units)
        if ledger.units.total:
            tokens_per_s = self._reputations.audited_tokens_per_s(record.peer) or record.tokens_per_s
            num_free = ledger.units.total - ledger.num_marked - self.end + sum(map(len, self._returned))
            share = num_free * tokens_per_s / (swarm_tokens_per_s + tokens_per_s)
            shortest = MIN_CLAIMS_PER_LEASE * self._claim_s * tokens_per_s / ledger.units.mean_tokens
            num_units = min(num_units, max(share / 2, shortest, 1.0))
        return self._whole_shards(math.ceil(num_units) + ledger.units.num_parts - 1)

    def _close_ended(self, peer: PeerId, record: FullModelRecord | None, *, now_s: float) -> None:
        commitment = record.commitment if record else None
        is_believed = self._reputations.last_verdict(peer) == "verified"
        for held in list(self._open[peer]):
            if commitment is not None:
                held.follow(commitment)
            if record is None or now_s > held.until_s or (commitment and commitment.end >= held.end):
                self._take_back(held.lease, num_claimed=held.num_claimed if is_believed else 0.0)
                self._open[peer].remove(held)
        if not self._open[peer]:
            del self._open[peer]

    def _take_back(self, lease: PublicLease, *, num_claimed: float) -> None:
        """Return the shards of which less than both halves were claimed. `num_claimed` counts halves of work units."""
        num_read = min(num_claimed / 2, lease.num_units)
        num_done = self._whole_shards(max(2 * num_read - lease.num_units, 0))
        self._returned = merge_ranges([*self._returned, *split_ranges(ranges_of(lease.bounds), num_done)[1]])
        self._num_repeated += num_read - num_done + lease.num_repeated * (1.0 - num_read / lease.num_units)

    def _grant(self, peer: PeerId, record: FullModelRecord, num_units: int, *, now_s: float) -> None:
        """A newcomer gets no returned shards. Otherwise the gradients of one lease could verify any number of keys."""
        is_verified = self._reputations.is_verified(peer)
        num_old = min(num_units, sum(map(len, self._returned[: MAX_LEASE_RANGES - 1]))) if is_verified else 0
        ranges, self._returned = split_ranges(self._returned, num_old)
        if num_new := num_units - num_old:
            ranges.append(range(self.end, self.end + num_new))
            self.end += num_new
        num_repeated = int(min(self._num_repeated, num_old / 2, MAX_REPEATED_UNITS))
        self._num_repeated -= num_repeated
        is_short = num_units < record.wanted_units
        lease = sign_lease(ranges, holder=record, dealer=self._identity, num_repeated=num_repeated, is_short=is_short)
        min_s = max(num_units * self._ledger.units.mean_tokens / self._max_tokens_per_s(record), LEASE_S)
        self._next_at_s[peer] = now_s + (min_s if is_verified else LEASE_S)
        held = _OpenLease(lease=lease, until_s=now_s + LEASE_S + PATIENCE_FACTOR * min_s)
        self._open[peer] = [*self._open.pop(peer, ()), held]

    def _whole_shards(self, num_units: float) -> int:
        """Rounded down. Each key has its own order of a shard's sequences, so two peers cannot divide a shard."""
        return int(num_units) - int(num_units) % self._ledger.units.num_parts
