"""Says which data each work unit of the ledger stands for.

    work units   0   1   2   3   4   5   6   7   8        x: used when dataset B was added
    before       A0  A1  A2  A3  A4  A5  A6  A7  A8
                 x   x       x
    afterwards           B0      A2  B1  A4  B2  A5

Each dataset is an endless stream: one epoch after the other, each in a new order. A mixture (protocol/run/data_plan.py) deals
the unread items of the streams to the free work units. So the ledger stays as it is when the data changes, and no dataset
repeats an item before it has given all the others.
"""

import bisect
import functools
import hashlib
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from protocol.run.data_plan import DataPlan, Mixture
from protocol.run.records import LedgerState
from protocol.run.work_units import WorkUnits


class WorkUnit(NamedTuple):
    """One part of one shard in one epoch. `num_parts` is 0 if it is that of `WorkUnits`."""

    epoch: int
    shard: int
    part: int
    num_parts: int = 0

    def places(self, num_sequences: int, units: WorkUnits) -> range:
        """This work unit's part of a shard with this many sequences."""
        num_parts = self.num_parts or units.num_parts
        return range(self.part * num_sequences // num_parts, (self.part + 1) * num_sequences // num_parts)


@dataclass(frozen=True, slots=True)
class _Unread:
    """The ascending numbers in `gaps`, and then all numbers from `rest` on."""

    gaps: Sequence[int] = ()
    rest: int = 0

    def __getitem__(self, rank: int) -> int:
        return self.gaps[rank] if rank < len(self.gaps) else self.rest + rank - len(self.gaps)

    def num_below(self, number: int) -> int:
        return bisect.bisect_left(self.gaps, number) + max(number - self.rest, 0)

    def after(self, num_taken: int, returned: Sequence[int]) -> _Unread:
        return _Unread(sorted({*returned, *self.gaps[num_taken:]}), self.rest + max(num_taken - len(self.gaps), 0))


class DataOrder:
    """The order of the data under one plan.

    Args:
        plan: None for the data of the manifest.
        is_reversed: whether each epoch of a dataset is read from its end.
    """

    def __init__(self, units: WorkUnits, plan: DataPlan | None = None, *, seed: str, is_reversed: bool = False) -> None:
        self._is_reversed = is_reversed
        self._seed = seed
        self._shard_order = functools.lru_cache(maxsize=32)(permutation)
        self._parts = [[(units.num_shards, units.num_parts)]]
        """For each part of each dataset, its shards and the work units of a shard."""
        if plan is not None:
            self._parts = [
                [(p.num_shards, p.units_per_shard(units)) for p in dataset.parts] for dataset in plan.datasets
            ]
        self._sizes = [sum(map(math.prod, parts)) for parts in self._parts]
        self.num_prepared = self._sizes[0] if plan is not None and plan.prepared_fraction < 1.0 else sys.maxsize
        """The work units from this number on have no data yet."""
        self._free = _Unread()
        self._streams = [_Unread()] * len(self._sizes)
        self._weights = [1] + [0] * (len(self._sizes) - 1)
        self._first = [0] * len(self._sizes)
        """The items that each stream gives before the weights hold."""
        for mixture in plan.mixtures if plan else []:
            self._begin(mixture)

    def unit(self, number: int) -> WorkUnit:
        """The data of a work unit that was free when the newest mixture began."""
        dataset, item = self._item(number)
        epoch, place = divmod(item, self._sizes[dataset])
        if self._is_reversed:
            place = self._sizes[dataset] - 1 - place
        first_shard = sum(num_shards for parts in self._parts[:dataset] for num_shards, _ in parts)
        for num_shards, num_parts in self._parts[dataset]:
            if place < num_shards * num_parts:
                break
            place -= num_shards * num_parts
            first_shard += num_shards
        position, part = divmod(place, num_parts)
        shard = first_shard + int(self._shard_order(f"{self._seed}/{epoch}", num_shards)[position])
        return WorkUnit(epoch, shard, part, num_parts)

    def fraction_read(self, dataset: int, *, num_units: int) -> float:
        """The epochs over a dataset from the beginning of the newest mixture to the end of a run with this many work units."""
        return self._num_dealt(self._free.num_below(num_units))[dataset] / self._sizes[dataset]

    def _item(self, number: int) -> tuple[int, int]:
        """The dataset of a work unit, and the place in its stream."""
        rank = self._free.num_below(number)
        before = self._num_dealt(rank)
        dataset = next(index for index, after in enumerate(self._num_dealt(rank + 1)) if after > before[index])
        return dataset, self._streams[dataset][before[dataset]]

    def _num_dealt(self, num_units: int) -> list[int]:
        """How many of the first free work units go to each dataset."""
        if num_units <= sum(self._first):
            return _divide(num_units, self._first)
        later = _divide(num_units - sum(self._first), self._weights)
        return [first + more for first, more in zip(self._first, later, strict=True)]

    def _begin(self, mixture: Mixture) -> None:
        free = self._free_in(mixture.since)
        returned = [self._item(number) for number in free.gaps]
        self._streams = [
            self._streams[dataset].after(num_taken, [item for owner, item in returned if owner == dataset])
            for dataset, num_taken in enumerate(self._num_dealt(self._free.num_below(free.rest)))
        ]
        self._free = free
        self._weights = mixture.weights + [0] * (len(self._sizes) - len(mixture.weights))
        self._first = [
            stream.num_below(size * max(math.ceil((stream.rest - len(stream.gaps)) / size), 1))
            if weight and mixture.completes_epoch
            else 0
            for stream, size, weight in zip(self._streams, self._sizes, self._weights, strict=True)
        ]

    def _free_in(self, ledger: LedgerState) -> _Unread:
        marks = int.from_bytes(ledger.marks, "little")
        free = [ledger.start + place for place in range(marks.bit_length()) if not marks >> place & 1]
        return _Unread(free, ledger.start + marks.bit_length())


def _divide(amount: int, weights: Sequence[int]) -> list[int]:
    """Counts in the ratio of the weights. If the amount grows by one, exactly one count grows."""
    counts = []
    total = sum(weights)
    for weight in weights:
        counts.append(amount * weight // total if weight else 0)
        amount -= counts[-1]
        total -= weight
    return counts


def permutation(seed: str, size: int) -> npt.NDArray[np.int64]:
    """It is the same with all versions of numpy, unlike that of `Generator.permutation`."""
    key = int.from_bytes(hashlib.sha256(f"llm-node:work-units\0{seed}".encode()).digest()[:16], "little")
    return np.argsort(np.random.Philox(key=key).random_raw(size), kind="stable")
