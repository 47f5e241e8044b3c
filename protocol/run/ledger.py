"""The ledger: which work units of the data (protocol/run/work_units.py) the swarm has used. It is also the progress of the run.

A peer marks a work unit when it starts to read it. Trusted peers publish their ledger in their records, and every node merges
these into its own. Merging only moves forward, and its order does not matter (a CRDT). So no node has to hand out work,
and the count goes on while the organiser is offline. Two peers use the same work unit only if both take it before they have read
each other's record. Ledgers of public peers are never merged, because a false one could end the run.
"""

from protocol.run.records import MAX_BLOCK, MAX_ROUND, LedgerState
from protocol.run.work_units import BLOCK_UNITS, WorkUnits


def earliest_end(*rounds: int) -> int:
    """The smallest of these numbers of rounds, where 0 means no end."""
    return min(filter(None, rounds), default=0)


class Ledger:
    """One node's ledger. See `LedgerState` for the attributes."""

    def __init__(self, units: WorkUnits) -> None:
        self.units = units
        self.block = 0
        self.num_steps = 0
        """Sent as `warmup_steps`."""
        self.last_round = 0
        self._marks = 0

    @property
    def state(self) -> LedgerState:
        """The form that is sent and stored."""
        return LedgerState(
            block=min(self.block, MAX_BLOCK),
            marks=self._marks.to_bytes(BLOCK_UNITS // 8, "little").rstrip(b"\0"),
            warmup_steps=min(self.num_steps, MAX_ROUND),
            last_round=self.last_round,
        )

    @property
    def num_used(self) -> int:
        """The number of marked work units since the run began."""
        return self.units.block(self.block).start + self._marks.bit_count()

    @property
    def used_share(self) -> float:
        """The marked share of the run's work units; 0 if the run has no length in tokens."""
        return self.num_used / self.units.total if self.units.total else 0.0

    @property
    def epochs(self) -> float:
        """How often the data has been used. With local data, this has no meaning."""
        return self.num_used / self.units.num_per_epoch

    @property
    def is_used_up(self) -> bool:
        """Whether all work units of the run are marked."""
        return not self.units.block(self.block)

    @property
    def tokens_left(self) -> float:
        """The tokens in the free work units of a run with a length in tokens."""
        return (self.units.total - self.num_used) * self.units.mean_tokens

    def is_marked(self, place: int) -> bool:
        """Whether the work unit at this place of the current block is marked."""
        return bool(self._marks >> place & 1)

    def mark(self, place: int) -> None:
        """Mark the work unit at this place of the current block."""
        self._add_marks(1 << place)

    def end_after(self, last_round: int) -> None:
        """Add a proposal for the number of rounds of the run. The smallest one counts; 0 changes nothing."""
        if self.units.total:
            self.last_round = earliest_end(self.last_round, last_round)

    def merge(self, state: LedgerState) -> None:
        """Add what another ledger knows."""
        if state.block > self.block:
            self.block = state.block
            self._marks = 0
        if state.block == self.block:
            self._add_marks(int.from_bytes(state.marks, "little"))
        self.num_steps = max(self.num_steps, state.warmup_steps)
        self.end_after(state.last_round)

    def _add_marks(self, marks: int) -> None:
        full = (1 << len(self.units.block(self.block))) - 1
        self._marks |= marks & full
        if full and self._marks == full:
            self.block += 1
            self._marks = 0
