"""A ledger says which work units of the data (protocol/run/work_units.py) have been trained on. Each node has two,
and only `RunFacts` changes them.

`RunFacts.trained` belongs to the node's weights, and is the progress of these weights. A peer marks a work unit there when it
starts to read it. It gets other peers' marks only together with their weights: from a snapshot, or by averaging. Trusted peers
send this ledger with each update, and publish it in their records. A crowd has a coarser rule (`RunState.follows_crowd`).

`RunFacts.ledger` is the union of these ledgers over all trusted peers that train now, and is the progress of the swarm.
Peers take work units that are free there (node/data/work_unit_choice.py). If a peer vanishes before it has averaged,
its last work units are free again.

Ledgers of public peers are never used, because a false one could end the run. Instead, trusted nodes count the tokens of
verified public peers (node/audits/public_tokens.py). These add to the progress, and the highest count holds.
"""

import functools
import math

from protocol.run.manifest import MAX_TOTAL_TOKENS, Manifest
from protocol.run.records import MAX_MARKS, LedgerState
from protocol.run.work_units import WorkUnits, num_epochs

COMPLETE_FRACTION = 0.95
"""Weights with this fraction of the run's work units may end it. The learning rate is then too low to repeat the rest."""


def used_by_both(one: LedgerState, other: LedgerState) -> LedgerState:
    """The work units that are marked in both states, and the smaller numbers of steps and micro-batches."""
    earlier, later = sorted((one, other), key=lambda state: state.start)
    shift = min(later.start - earlier.start, MAX_MARKS)
    marks = _unpack(earlier) & ((_unpack(later) << shift) | ((1 << shift) - 1))
    return LedgerState(
        start=earlier.start,
        marks=_pack(marks),
        num_steps=min(one.num_steps, other.num_steps),
        num_microbatches=min(one.num_microbatches, other.num_microbatches),
    )


def num_used(state: LedgerState, units: WorkUnits) -> int:
    """The number of marked work units, and as many more as the public tokens would fill."""
    return state.start + _unpack(state).bit_count() + int(state.public_tokens / units.mean_tokens)


def _pack(marks: int) -> bytes:
    return marks.to_bytes(MAX_MARKS // 8, "little").rstrip(b"\0")


def _unpack(state: LedgerState) -> int:
    return int.from_bytes(state.marks, "little")


class Ledger:
    """A ledger that can change. See `LedgerState` for the attributes."""

    def __init__(self, units: WorkUnits) -> None:
        self.units = units
        """The run's work units. Amendments of the length change their `total`."""
        self.manifest_units = units
        self.epoch_units = units.num_per_epoch
        """The number of work units in an epoch. Amendments of the data change it."""
        self.unit_tokens = units.mean_tokens
        """The size of a free work unit, for estimates."""
        self.num_steps = 0
        self.num_microbatches = 0
        self.public_tokens = 0
        self._start = 0
        self._marks = 0
        self._received: dict[int, Ledger] = {}
        """For each slice of the weights, the ledgers of the partners that it was averaged with."""

    @property
    def state(self) -> LedgerState:
        """The form that is sent and stored."""
        return LedgerState(
            start=min(self._start, MAX_TOTAL_TOKENS),
            marks=_pack(self._marks),
            num_steps=self.num_steps,
            num_microbatches=self.num_microbatches,
            public_tokens=min(self.public_tokens, MAX_TOTAL_TOKENS),
        )

    @property
    def block(self) -> int:
        """The first block that has an unmarked work unit."""
        return self.units.block_of(self._start)

    @property
    def num_marked(self) -> int:
        return self._start + self._marks.bit_count()

    @property
    def num_used(self) -> int:
        """The number of marked work units, and as many more as the public tokens would fill."""
        return self.num_marked + int(self.public_tokens / self.units.mean_tokens)

    @property
    def used_tokens(self) -> float:
        """The tokens in the used work units."""
        return self.num_used * self.units.mean_tokens

    @property
    def used_fraction(self) -> float:
        """The used fraction of the run's work units; 0 if the run has no length in tokens."""
        return min(self.num_used / self.units.total, 1.0) if self.units.total else 0.0

    @property
    def epochs(self) -> float:
        """How often the data has been used. With local data, only if the length is in epochs."""
        return self.num_used / self.epoch_units

    @property
    def is_used_up(self) -> bool:
        """Whether all work units of the run are used."""
        return 0 < self.units.total <= self.num_used

    @property
    def is_complete(self) -> bool:
        """Whether enough work units are used to end a run with a length in tokens."""
        return self.used_fraction >= COMPLETE_FRACTION

    @property
    def tokens_left(self) -> float:
        """The tokens in the free work units of a run with a length in tokens."""
        return max(self.units.total - self.num_used, 0) * self.unit_tokens

    def expect_tokens(self, tokens_left: float) -> None:
        """Set `unit_tokens` in a run whose length is in epochs of local data. Its manifest cannot know that size."""
        if 0.0 < tokens_left < math.inf:
            self.unit_tokens = tokens_left / max(self.units.total - self.num_used, 1)

    def is_marked(self, unit: int) -> bool:
        return unit < self._start or bool((self._marks >> (unit - self._start)) & 1)

    @property
    def window(self) -> range:
        """The work units of the run for which this ledger has room, from the first unmarked one."""
        stop = self._start + MAX_MARKS
        return range(self._start, min(stop, self.units.total or stop))

    def make_room_for(self, unit: int) -> None:
        """Mark all work units that are too far before this one."""
        self._add_marks(unit + 1 - MAX_MARKS, 0)

    def has_room_for(self, unit: int) -> bool:
        """Whether this work unit is near enough to the first unmarked one, so that the state fits into a record."""
        return unit < self._start + MAX_MARKS

    def mark(self, unit: int) -> None:
        """Mark a work unit for which this ledger has room."""
        self._add_marks(self._start, 1 << (unit - self._start) if unit >= self._start else 0)

    def total_epochs(self, manifest: Manifest) -> float | None:
        """`num_epochs` with all amendments."""
        if self.units == self.manifest_units and self.epoch_units == self.units.num_per_epoch:
            return num_epochs(manifest)
        return self.units.total / self.epoch_units if self.units.total and manifest.counts_epochs else None

    def change_length(self, total_tokens: int, *, total_epochs: float = 0.0) -> None:
        """Follow an amendment of the length. The marks keep their meaning."""
        units = self.manifest_units
        self.units = units.with_epochs(total_epochs) if total_epochs else units.with_length(total_tokens)

    def merge(self, state: LedgerState) -> None:
        """Add what another ledger knows."""
        self._add_marks(state.start, _unpack(state))
        self.num_steps = max(self.num_steps, state.num_steps)
        self.num_microbatches = max(self.num_microbatches, state.num_microbatches)
        self.public_tokens = max(self.public_tokens, state.public_tokens)

    def replace(self, state: LedgerState) -> None:
        """Forget everything else, because the weights have been replaced."""
        self._start = self._marks = self.num_steps = self.num_microbatches = self.public_tokens = 0
        self._received.clear()
        self.merge(state)

    def keep_shared_with(self, other: LedgerState) -> None:
        """Forget the training that `other` lacks, because averaging is about to replace these weights by its weights.

        The slices are replaced one by one, so those that have been averaged already must still count.
        """
        for ledger in self._received.values():
            ledger.keep_shared_with(other)
        shared = used_by_both(self.state, other)
        self._start = self._marks = 0
        self._add_marks(shared.start, _unpack(shared))
        self.num_steps = shared.num_steps
        self.num_microbatches = shared.num_microbatches

    def count_average(self, partner: LedgerState, *, slice_number: int, num_slices: int) -> None:
        """Note that one slice was averaged with a partner. Its marks count once they have reached all slices."""
        self._received.setdefault(slice_number, Ledger(self.units)).merge(partner)
        if len(self._received) == num_slices:
            states = [ledger.state for ledger in self._received.values()]
            self.merge(functools.reduce(used_by_both, states, states[0]))

    def _add_marks(self, start: int, marks: int) -> None:
        common = max(start, self._start)
        marks = (marks >> (common - start)) | (self._marks >> (common - self._start))
        num_leading = (marks ^ (marks + 1)).bit_length() - 1
        self._start = common + num_leading
        self._marks = marks >> num_leading
