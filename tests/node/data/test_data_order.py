"""The data of work units, when datasets are added and weights change."""

import random
from collections import Counter

import pytest

from node.data.data_order import DataOrder, WorkUnit
from protocol.run.data_plan import DataPart, DataPlan, Dataset, Mixture
from protocol.run.ledger import Ledger
from protocol.run.work_units import WorkUnits

UNITS = WorkUnits(num_shards=10, num_parts=4, mean_tokens=100.0, total=0)
DATASETS = [
    Dataset(name=name, parts=[DataPart(index="00" * 32, num_shards=num_shards, num_tokens=400 * num_shards)])
    for name, num_shards in (("old", 10), ("new", 25))
]


def read(ledger: Ledger, mixtures: list[Mixture], num_units: int) -> list[WorkUnit]:
    """Take free work units in a random order, as peers do."""
    order = DataOrder(UNITS, DataPlan(datasets=DATASETS, mixtures=mixtures), seed="run")
    draw = random.Random(ledger.num_used)
    taken = []
    for _ in range(num_units):
        block = ledger.units.block(ledger.block)
        number = draw.choice([number for number in block if not ledger.is_marked(number)])
        taken.append(order.unit(number))
        ledger.mark(number)
    return taken


@pytest.mark.parametrize("num_before", [0, 13, 40])
def test_one_epoch_reads_old_and_added_data_exactly_once(num_before: int) -> None:
    ledger = Ledger(UNITS.with_length(14_000))
    taken = read(ledger, [], num_before)
    taken += read(ledger, [Mixture(since=ledger.state, weights=[40, 100], completes_epoch=True)], 140 - num_before)
    assert sorted(taken) == [WorkUnit(0, shard, part, 4) for shard in range(35) for part in range(4)]


def test_changing_weights_neither_repeats_nor_skips_data() -> None:
    ledger = Ledger(UNITS)
    mixtures: list[Mixture] = []
    taken = read(ledger, mixtures, 7)
    for weights, num_units in (([1, 9], 11), ([0, 1], 30), ([1, 0], 5), ([1, 1], 27), ([1, 3], 200)):
        mixtures.append(Mixture(since=ledger.state, weights=weights))
        taken += read(ledger, mixtures, num_units)
    assert len(set(taken)) == len(taken)
    assert Counter(unit.epoch for unit in taken)[0] == 140
    assert sum(unit.shard < 10 for unit in taken[-200:]) == 50


@pytest.mark.parametrize("total", [25, 40, 55])
def test_the_ledger_of_a_finished_run_skips_no_data_in_a_longer_one(total: int) -> None:
    finished, longer = (Ledger(UNITS.with_length(100 * total)) for _ in range(2))
    taken = read(finished, [], total)
    longer.change_length(8000)
    longer.merge(finished.state)
    finished.change_length(8000)
    assert longer.state == finished.state
    assert longer.num_used == total
    assert len({*taken, *read(longer, [], 80 - total)}) == 80
    assert longer.is_used_up
