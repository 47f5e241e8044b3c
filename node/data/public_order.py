"""The order in which a public peer reads the data. It follows from the peer's key and leases, so auditors know it too.

    position   0    1    2    3    4    5    6    7    8
    data       A₁   B₁   C₁   D₁   A₂   B₂   C₂   D₂   E₁        A₁: the first half of work unit A

The peer reads the first halves of a group of work units, and then their second halves. The key also decides which
sequences of a shard are in which half. So each claimed sequence has a *control sequence* in the same shard that was not
read at that time, and training under one key proves nothing for another.

Each lease (protocol/run/leases.py) is one group. At all other positions, the key chooses the work units too, so other peers
may read them as well. In the second half of a short lease, the first halves were trained too recently to be controls. There
a control comes from the nearest shard outside the lease, so every claim can be audited.
"""

from collections.abc import Sequence

from node.data.data_order import DataOrder, WorkUnit
from protocol.run.data_plan import DataPlan, Mixture
from protocol.run.leases import split_ranges
from protocol.run.manifest import Manifest
from protocol.run.records import LedgerState, PlacedLease, ranges_of
from protocol.run.work_units import WorkUnits

GROUP_SHARDS = 64
"""A peer stores many more shards than this, so it downloads each only once."""
_MAX_POSITIONS_PER_S = 256


class PublicOrder:
    """One public peer's order, under one data plan. It has no end.

    Args:
        plan: None for the data of the manifest.
        plan_blob: its id, unless it is that of the manifest.
    """

    def __init__(
        self,
        manifest: Manifest,
        *,
        peer: str,
        plan: DataPlan | None = None,
        plan_blob: str | None = None,
        leases: Sequence[PlacedLease] = (),
    ) -> None:
        self.seed = f"{manifest.run_id}/{peer}"
        self.plan_blob = plan_blob
        self.leases = leases
        units = WorkUnits.of_run(manifest)
        if plan is not None and plan_blob is not None:  # this order has no ledger, so only the newest weights matter
            plan = DataPlan(datasets=plan.datasets, mixtures=[Mixture(since=LedgerState(), weights=plan.weights)])
        elif manifest.train_tokens:
            plan = DataPlan.initial(manifest)
        self._order = DataOrder(units, plan, seed=self.seed)
        self._leased_order = DataOrder(units, plan, seed=manifest.order_seed, is_reversed=True)
        self._group_units = min(units.num_per_epoch, GROUP_SHARDS * units.num_parts)

    def unit(self, position: int) -> WorkUnit:
        """The half of a work unit at this position."""
        half, whole = self._locate(position)
        return whole._replace(part=half * whole.num_parts + whole.part, num_parts=2 * whole.num_parts)

    def has_recent_control(self, position: int) -> bool:
        """Whether the other half of this work unit was read just before: in the second half of a short lease."""
        placed = self._lease_at(position)
        return placed is not None and placed.lease.is_short and position >= placed.middle

    def shards_of_short_leases(self) -> set[int]:
        """The numbers of the shards that the peer reads in its short leases."""
        short = (placed.lease for placed in self.leases if placed.lease.is_short)
        units = (number for lease in short for numbers in ranges_of(lease.bounds) for number in numbers)
        return {self._leased_order.unit(number).shard for number in units}

    def _lease_at(self, position: int) -> PlacedLease | None:
        return next((placed for placed in self.leases if placed.start <= position < placed.end), None)

    def _locate(self, position: int) -> tuple[int, WorkUnit]:
        if (placed := self._lease_at(position)) is not None:
            half, number = divmod(position - placed.start, placed.lease.num_units)
            _, rest = split_ranges(ranges_of(placed.lease.bounds), number)
            whole = self._leased_order.unit(rest[0].start)
            # The epoch is a part of the seed of the halves. So a proof is worthless at another position.
            return half, whole._replace(epoch=whole.epoch + placed.start)
        group, place = divmod(position, 2 * self._group_units)
        half, number = divmod(place, self._group_units)
        return half, self._order.unit(group * self._group_units + number)


def first_position(unix_time_s: float) -> int:
    """Where a peer begins that starts at this time. Auditors ignore a claim that goes back in the order. No peer reads as fast
    as this position grows, so it is ahead of all earlier ones, even if the peer has lost its checkpoint."""
    return int(_MAX_POSITIONS_PER_S * unix_time_s)


def tokens_between(start: float, end: float, units: WorkUnits) -> float:
    """About how many tokens lie between two positions."""
    return (end - start) * units.mean_tokens / 2


def control_place(place: int, num_sequences: int) -> int:
    """The place of a sequence's control sequence, in the other half of a shard with this many sequences."""
    return (place + num_sequences // 2) % num_sequences
