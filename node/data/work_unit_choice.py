"""Chooses the work units that a peer reads (protocol/run/work_units.py).

Other peers see a mark in the ledger only after a few seconds. So each trusted peer first takes the work units of its own share
of the block, and then helps with the rest. It takes both in a random order of its own, so that two peers rarely choose
the same work unit in these seconds.

The marks of a public peer do not count. It reads the data in an order of its own (public_order.py).
"""

import functools
import itertools
from collections.abc import Callable, Iterator

from node.data.data_order import DataOrder, WorkUnit, permutation
from node.data.public_order import PublicOrder
from node.swarm.run_state import RunState
from protocol.deadlines import SURVEY_S
from protocol.run.data_plan import DataPlan
from protocol.run.records import MAX_ROUND, reads_data
from protocol.run.round_times import RoundTimes
from protocol.run.work_units import BLOCK_UNITS, WorkUnits

END_NOTICE_HEARTBEATS = 3
"""A proposed end is at least this far away, so that all peers learn of it in time."""


class WorkUnitChoice:
    """One peer's choice of work units."""

    def __init__(self, run: RunState, *, heartbeat_s: float) -> None:
        self.run = run
        self._heartbeat_s = heartbeat_s
        self._peer = self.run.peer
        self._order = DataOrder(self.units, seed=run.manifest.run_id)
        self.public = None if run.member.is_trusted else PublicOrder(run.manifest, peer=self._peer)
        """The order of a public peer."""
        self.public_position = 0
        """The next position in that order."""
        self.seed = run.manifest.run_id if self.public is None else self.public.seed
        """Determines the order of the data. It is the same on all trusted peers."""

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

    def take(self) -> WorkUnit | None:
        """Mark the next free work unit and return it; None if all work units of the run are used, or the others have no
        data yet. If this peer's weights lack too many that others have taken, it repeats the oldest of those instead."""
        if self.public is not None and not self.run.facts.ledger.is_used_up:
            self.public_position += 1
            return self.public.unit(self.public_position - 1)
        number = None if self.run.facts.ledger.is_used_up else next(self._free_units(), None)
        if number is None:
            return None
        if not self.run.facts.trained.has_room_for(number):
            number = self.run.facts.trained.state.start
        return self._mark(number)

    def take_stored(self, is_stored: Callable[[int], bool]) -> WorkUnit | None:
        """Like `take`, but only among the upcoming work units whose shard is stored. A public peer gets None, because
        audits rely on its order."""
        if self.public is None and not self.run.facts.ledger.is_used_up:
            for number in filter(self.run.facts.trained.has_room_for, self._upcoming_numbers()):
                if is_stored(self._order.unit(number).shard):
                    return self._mark(number)
        return None

    def _mark(self, number: int) -> WorkUnit:
        self.run.facts.trained.mark(number)
        self.run.facts.ledger.mark(number)
        return self._order.unit(number)

    def upcoming(self, num_units: int) -> list[WorkUnit]:
        """The work units that `take` will return, unless other peers take them first. They reach into the next block at most."""
        if self.public is not None:
            num_halves = min(2 * num_units, BLOCK_UNITS)
            return [self.public.unit(self.public_position + number) for number in range(num_halves)]
        return [self._order.unit(number) for number in itertools.islice(self._upcoming_numbers(), num_units)]

    def _upcoming_numbers(self) -> Iterator[int]:
        return itertools.chain(self._free_units(), self._free_units(blocks_ahead=1))

    def propose_end(self) -> None:
        """Call this when there is nothing left to train on. The run then ends with this round, or with one of the next."""
        if self.public is not None or self.run.facts.ledger.last_round:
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
        return _own_share_first(f"{self._peer}/{block}", size, own_share)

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
