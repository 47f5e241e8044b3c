"""The peers of a crowd read different data, although they learn of each other's marks late."""

from typing import Any

import pytest

from node.data.public_order import PublicOrder
from protocol.run.leases import sign_lease
from protocol.run.records import MAX_MARKS, PlacedLease
from tests.node.data.readers import ReadingCrowd, one_epoch
from tests.protocol.samples import ORGANISER, identity, record


@pytest.mark.parametrize("speed_ratio", [3, 1000])
def test_trusted_peers_read_each_shard_once_while_they_come_and_go(speed_ratio: int) -> None:
    speeds = [speed_ratio ** (-number / 15) for number in range(16)]
    num_shards = MAX_MARKS + 500
    crowd = ReadingCrowd([2e6 * speed / sum(speeds) for speed in speeds], num_trusted=16, num_shards=num_shards)
    crowd.read(until_s=1100.0)
    assert len({unit.shard for _, unit in crowd.reads}) == num_shards
    assert crowd.duplicate_fraction < 0.01


def test_trusted_and_verified_peers_share_an_epoch_although_the_dealer_changes() -> None:
    crowd = ReadingCrowd([6e4] * 4, num_trusted=2, num_shards=1024)
    crowd.read(until_s=1000.0)
    crowd.replace_dealer()
    crowd.read(until_s=3000.0)
    assert crowd.facts.ledger.is_used_up
    assert crowd.duplicate_fraction < 0.05


def test_peers_train_on_when_no_census_comes(monkeypatch: pytest.MonkeyPatch) -> None:
    crowd = ReadingCrowd([6e4] * 2, num_trusted=1, num_shards=3000)
    crowd.read(until_s=400.0)
    monkeypatch.setattr(crowd, "_survey", lambda: None)
    crowd.read(until_s=900.0)
    crowd.reads.clear()
    crowd.read(until_s=930.0)
    assert len({seed for seed, _ in crowd.reads}) == 2


def test_a_lease_has_other_halves_at_another_position() -> None:
    lease = sign_lease([range(5, 7)], holder=record(identity(1)), dealer=ORGANISER)

    def read_from(start: int) -> list[Any]:
        order = PublicOrder(one_epoch(1024), peer="a", leases=[PlacedLease(lease=lease, start=start)])
        return [order.unit(start + number) for number in range(4)]

    for first, second in zip(read_from(0), read_from(4), strict=True):
        assert first.shard == second.shard
        assert first.epoch != second.epoch
