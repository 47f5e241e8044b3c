"""Chooses the work units that a peer reads (protocol/run/work_units.py).

Other peers see a mark in the ledger only after a few seconds. So each trusted peer first takes the work units of its own share
of the block, and then helps with the rest. It takes both in a random order of its own, so that two peers rarely choose
the same work unit in these seconds.

The marks of a public peer do not count. It has a private ledger without end, and its own order of the shards.
"""

import functools
import itertools
from collections.abc import Iterator
from typing import Any

from node.data.data_order import DataOrder, WorkUnit, permutation
from node.swarm.run_state import RunState
from protocol.run.data_plan import DataPlan, Mixture
from protocol.run.ledger import Ledger
from protocol.run.records import MAX_ROUND, LedgerState, reads_data
from protocol.run.work_units import WorkUnits

END_NOTICE_HEARTBEATS = 3
"""A proposed end is at least this far away, so that all peers learn of it in time."""


class WorkUnitChoice:
    """One peer's choice of work units."""

    def __init__(self, run: RunState, *, heartbeat_s: float) -> None:
        self.run = run
        self._heartbeat_s = heartbeat_s
        self._peer = self.run.peer
        self._is_trusted = self.run.member.is_trusted
        run_id = run.manifest.run_id
        self.seed = run_id if self._is_trusted else f"{run_id}/{self._peer}"
        """Determines the order of the data. It is the same on all trusted peers."""
        self._private = Ledger(self.units.without_end())
        self._order = DataOrder(self.units, seed=self.seed)

    @property
    def units(self) -> WorkUnits:
        return self.run.ledger.units

    def follow(self, plan: DataPlan) -> None:
        """Take the next work units from this plan."""
        if not self._is_trusted:  # its private ledger is elsewhere in the data, so it needs only the newest weights
            mixture = Mixture(since=LedgerState(), weights=plan.weights)
            plan = DataPlan(datasets=plan.datasets, mixtures=[mixture])
        self._order = DataOrder(self.units, plan, seed=self.seed)

    @property
    def _ledger(self) -> Ledger:
        return self.run.ledger if self._is_trusted else self._private

    def take(self) -> WorkUnit | None:
        """Mark the next free work unit and return it; None if all work units of the run are marked, or the
        others have no data yet."""
        if self.run.ledger.is_used_up or (place := next(self._free_places(), None)) is None:
            return None
        ledger = self._ledger
        unit = self._order.unit(ledger.units.block(ledger.block)[place])
        ledger.mark(place)
        return unit

    def upcoming(self, num_units: int) -> list[WorkUnit]:
        """The work units that `take` will return, unless other peers take them first. They reach into the next block at most."""
        ledger = self._ledger
        current = ledger.units.block(ledger.block)
        following = ledger.units.block(ledger.block + 1)
        numbers = itertools.chain(
            (current[place] for place in self._free_places()),
            (following[place] for place in self._preferred(ledger.block + 1)),
        )
        return [self._order.unit(number) for number in itertools.islice(numbers, num_units)]

    def propose_end(self) -> None:
        """Call this when there is nothing left to train on. The run then ends with this round, or with one of the next."""
        if not self._is_trusted or self.run.ledger.last_round:
            return
        notice = END_NOTICE_HEARTBEATS * self._heartbeat_s / self.run.round_s
        notice += self.run.times.in_rounds(self.run.directory.level)  # records reach other buckets once per base round
        self.run.ledger.end_after(min(int(self.run.clock.position + notice) + 1, MAX_ROUND))

    def state_dict(self) -> dict[str, Any]:
        """The ledgers, in types that JSON can represent."""
        return {
            "ledger": self.run.ledger.state.model_dump_json(),
            "private": self._private.state.model_dump_json(),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Merge the ledgers of a checkpoint into the current ones."""
        self.run.ledger.merge(LedgerState.model_validate_json(saved["ledger"]))
        self._private.merge(LedgerState.model_validate_json(saved["private"]))

    def _free_places(self) -> Iterator[int]:
        return itertools.filterfalse(self._ledger.is_marked, self._preferred(self._ledger.block))

    def _preferred(self, block: int) -> list[int]:
        trainers = self.run.directory.trusted_trainers if self._is_trusted else {}
        readers = sorted([self._peer, *(peer for peer, record in trainers.items() if reads_data(record.stage))])
        size = len(self._prepared(block))
        number = readers.index(self._peer)
        own_share = range(number * size // len(readers), (number + 1) * size // len(readers))
        return _own_share_first(f"{self._peer}/{block}", size, own_share)

    def _prepared(self, block: int) -> range:
        """The work units of a block that have data."""
        numbers = self._ledger.units.block(block)
        return range(numbers.start, min(numbers.stop, self._order.num_prepared))


@functools.lru_cache(maxsize=16)
def _own_share_first(seed: str, size: int, own_share: range) -> list[int]:
    return sorted(permutation(seed, size).tolist(), key=lambda place: place not in own_share)
