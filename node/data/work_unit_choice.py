"""Chooses the work units that a peer reads (protocol/run/work_units.py).

Other peers see a mark in the ledger only after a few seconds, and those in other buckets after half a minute. So a peer
asks ahead for a lease (protocol/run/leases.py), and takes those work units. If its lease is late, it takes random free ones.

A few trusted peers get no leases. Each first takes its own share of the block, and then helps with the rest. It takes both
in a random order of its own, so that two peers rarely choose the same work unit within seconds.

The marks of a public peer do not count. It places its leases in an order of its own (public_order.py).
"""

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator

from node.data.data_order import DataOrder, WorkUnit, permutation
from node.data.public_order import PublicOrder, first_position, tokens_between
from node.swarm.run_state import RunState
from protocol.deadlines import LEASE_S, SURVEY_S
from protocol.run.data_plan import DataPlan
from protocol.run.records import (
    MAX_COMMITTED_LEASES,
    MAX_MARKS,
    MAX_ROUND,
    CensusRecord,
    PlacedLease,
    census_name,
    ranges_of,
    reads_data,
)
from protocol.run.rollbacks import same_history
from protocol.run.round_times import RoundTimes
from protocol.run.work_units import BLOCK_UNITS, WorkUnits

END_NOTICE_HEARTBEATS = 3
"""A proposed end is at least this far away, so that all peers learn of it in time."""
MOMENTUM_STEPS = 40
"""A gradient still moves the weights for about this many steps."""


class WorkUnitChoice:
    """One peer's choice of work units. The order of the organiser's own peer does not follow its key, so that a lone run
    can be repeated in another home."""

    def __init__(self, run: RunState, *, heartbeat_s: float, is_organisers_own: bool = False) -> None:
        self.run = run
        self._heartbeat_s = heartbeat_s
        self._peer = self.run.peer
        self._order = DataOrder(self.units, seed=run.manifest.order_seed)
        self._own_seed = run.manifest.order_seed if is_organisers_own else self._peer
        self.public = None if run.member.is_trusted else PublicOrder(run.manifest, peer=self._peer)
        """The order of a public peer."""
        self.public_position = 0
        """The next position in that order."""
        self.seed = run.manifest.order_seed if self.public is None else self.public.seed
        """Determines the order of the data. It is the same on all trusted peers."""
        self._window_order: list[int] = permutation(self._peer, MAX_MARKS).tolist()
        """A work unit keeps its rank while the ledger's window moves, so prefetched shards stay useful."""
        self._asked_at_s = math.inf
        """Since when a public peer has asked for its next lease."""
        self._took_leased_at_s = -math.inf

    @property
    def units(self) -> WorkUnits:
        return self.run.facts.ledger.units

    def follow(self, plan: DataPlan, *, blob: str | None = None) -> None:
        """Take the next work units from this plan. `blob` is its id, unless it is that of the manifest."""
        if self.public is None:
            self._order = DataOrder(self.units, plan, seed=self.seed)
        else:
            self.public = PublicOrder(self.run.manifest, peer=self._peer, plan=plan, plan_blob=blob)
        self.run.facts.changes.notify()

    def restart_public_order(self) -> None:
        """Call this when a public peer starts, or has a new plan. The dealer takes back what is left of its leases."""
        assert self.public is not None
        self.public_position = max(self.public_position, first_position(self.run.unix_time()))
        self.public.leases = ()
        self._asked_at_s = math.inf

    def renew_lease(self, *, step_tokens: int, unread_tokens: float) -> None:
        """Call this for each step. `unread_tokens` is the rest of the work unit that was taken last."""
        needed_tokens = step_tokens + LEASE_S * self.run.tokens_per_s - unread_tokens
        if self.public is not None:
            end = self._place_new_lease(self.public)
            is_due = tokens_between(self.public_position, end, self.units) < needed_tokens
            needed_tokens = self._public_lease_tokens(step_tokens) if is_due and self.run.tokens_per_s else 0.0
            if needed_tokens:
                self._asked_at_s = min(self._asked_at_s, self.run.unix_time())
        self.run.ask_for_units(max(math.ceil(needed_tokens / self.units.mean_tokens), 0))

    def _place_new_lease(self, order: PublicOrder) -> int:
        """Returns the position from which this peer has no lease."""
        end = max([self.public_position, *(placed.end for placed in order.leases)])
        lease = None if self._census is None else self._census.leases.public.get(census_name(self._peer))
        if lease is None or lease.asked_at_s < self._asked_at_s or lease in (old.lease for old in order.leases):
            return end
        order.leases = [*order.leases[-MAX_COMMITTED_LEASES:], PlacedLease(lease=lease, start=end)]
        self._asked_at_s = math.inf
        return order.leases[-1].end

    def _public_lease_tokens(self, step_tokens: int) -> float:
        """A control sequence is read half a lease before or after its claimed one, and must not be in the same proof."""
        claim_tokens = max(self.run.manifest.sync.planned_round_s, LEASE_S) * self.run.tokens_per_s
        return 2 * max(2 * claim_tokens, MOMENTUM_STEPS * step_tokens)

    def take(self) -> WorkUnit | None:
        """Mark the next free work unit and return it; None if all are used, have no data yet, or are left to other peers.
        If this peer's weights lack too many that others have taken, it repeats the oldest of those instead."""
        if self.public is not None and not self.run.facts.ledger.is_used_up:
            self.public_position += 1
            return self.public.unit(self.public_position - 1)
        number = None if self.run.facts.ledger.is_used_up else next(self._upcoming_numbers(), None)
        if number is None:
            return None
        if number in self._leased_units():
            self._took_leased_at_s = self.run.unix_time()
        if not self._can_mark(number):
            number = self.run.facts.trained.state.start
        return self._mark(number)

    def take_stored(self, is_stored: Callable[[int], bool]) -> WorkUnit | None:
        """Like `take`, but only among the upcoming work units whose shard is stored. A public peer gets None, because
        audits rely on its order."""
        if self.public is None and not self.run.facts.ledger.is_used_up:
            for number in self._upcoming_numbers(with_others=True):
                if is_stored(self._order.unit(number).shard) and self._can_mark(number):
                    return self._mark(number)
        return None

    def _can_mark(self, number: int) -> bool:
        facts = self.run.facts
        return facts.trained.has_room_for(number) or (facts.ledger.has_room_for(number) and self.run.follows_crowd)

    def _mark(self, number: int) -> WorkUnit:
        self.run.facts.begin_unit(number)
        return self._order.unit(number)

    def upcoming(self, num_units: int) -> list[WorkUnit]:
        """The work units that `take` will return, unless other peers take them first. There may be fewer."""
        if self.public is not None:
            num_halves = min(2 * num_units, BLOCK_UNITS)
            return [self.public.unit(self.public_position + number) for number in range(num_halves)]
        return [self._order.unit(number) for number in itertools.islice(self._upcoming_numbers(), num_units)]

    @property
    def awaits_next_part(self) -> bool:
        """Whether all prepared data is used. That is not so if the rest is only leased to other peers."""
        is_needed = self.public is None and not self.run.facts.ledger.is_used_up
        return is_needed and next(self._upcoming_numbers(with_others=True), None) is None

    @property
    def _census(self) -> CensusRecord | None:
        """The newest census, if its leases hold for this peer."""
        census, facts = self.run.directory.census, self.run.facts
        is_current = census is not None and same_history(census, facts.control)
        return census if is_current and not facts.cut_off.is_active else None

    def _upcoming_numbers(self, *, with_others: bool = False) -> Iterator[int]:
        """Free work units, the best first. The list ends with this peer's lease, if it has one, unless `with_others`."""
        if self._census is None or not (leased_end := self._census.leases.trusted_end):
            yield from self._free_units()
            yield from self._free_units(blocks_ahead=1)
            return
        yield from (leased := self._leased_units())
        if leased and not with_others:
            return
        window = self.run.facts.ledger.window
        shuffled = [window.start + (place - window.start) % MAX_MARKS for place in self._window_order]
        yield from self._usable(number for number in shuffled if number >= leased_end)
        if with_others or not self.leaves_rest_to_others:
            yield from self._usable(number for number in shuffled if number < leased_end)

    @property
    def leaves_rest_to_others(self) -> bool:
        """At the end, all peers run out of data together. In a swarm with buckets, they would all repeat the last leases."""
        is_near_end = self.run.facts.ledger.window.stop == self.units.total
        has_waited = self.run.unix_time() > self._took_leased_at_s + 2 * LEASE_S
        return self.run.directory.level > 0 and is_near_end and not has_waited

    def _leased_units(self) -> list[int]:
        if (census := self._census) is None:
            return []
        ranges = ranges_of(census.leases.trusted.get(census_name(self._peer), []))
        return [*self._usable(census.ledger.start + offset for offsets in ranges for offset in offsets)]

    def _usable(self, numbers: Iterable[int]) -> Iterator[int]:
        ledger = self.run.facts.ledger
        stop = min(ledger.window.stop, self._order.num_prepared)
        return (number for number in numbers if number < stop and not ledger.is_marked(number))

    def propose_end(self) -> None:
        """Call this when there is nothing left to train on. The run then ends with this round, or with one of the next."""
        if self.public is not None or self.run.facts.data_end_round:
            return
        run = self.run
        run.facts.propose_end(
            earliest_end_round(
                run.clock.position, run.facts.times, heartbeat_s=self._heartbeat_s, level=run.directory.level
            )
        )

    def _free_units(self, *, blocks_ahead: int = 0) -> Iterator[int]:
        ledger = self.run.facts.ledger
        block = ledger.block + blocks_ahead
        first = ledger.units.block(block).start
        return itertools.filterfalse(ledger.is_marked, (first + place for place in self._preferred(block)))

    def _preferred(self, block: int) -> list[int]:
        trainers = self.run.directory.trusted_trainers
        readers = sorted([self._peer, *(peer for peer, record in trainers.items() if reads_data(record.stage))])
        size = len(self._prepared(block))
        number = readers.index(self._peer)
        own_share = range(number * size // len(readers), (number + 1) * size // len(readers))
        return _own_share_first(f"{self._own_seed}/{block}", size, own_share)

    def _prepared(self, block: int) -> range:
        """The work units of a block that have data."""
        numbers = self.run.facts.ledger.units.block(block)
        return range(numbers.start, min(numbers.stop, self._order.num_prepared))


def earliest_end_round(position: float, times: RoundTimes, *, heartbeat_s: float, level: int) -> int:
    """The smallest number of rounds that can be proposed at this position, with this level of the directory."""
    notice_s = END_NOTICE_HEARTBEATS * heartbeat_s
    if level:  # one survey reads the proposal, and the next one takes it to all buckets
        notice_s += 2 * (SURVEY_S + heartbeat_s)
    notice = notice_s / times.length_s(position)
    return min(int(position + notice) + 1, MAX_ROUND)


@functools.lru_cache(maxsize=16)
def _own_share_first(seed: str, size: int, own_share: range) -> list[int]:
    return sorted(permutation(seed, size).tolist(), key=lambda place: place not in own_share)
