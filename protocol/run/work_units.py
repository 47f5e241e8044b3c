"""Divides the training data of a run into work units, which peers take one at a time (protocol/run/ledger.py).

    the run     │ epoch 0                       │ epoch 1                       │ …
    blocks      │ block 0       │ block 1       │ block 2       │ block 3       │
    work units  │0│1│2│ …

A work unit is one of the equal parts of a shard. A large dataset has one part per shard. A small dataset has more, so that many
peers can share it, and so that the progress of a run grows in small steps. Peers use up one block before they begin the next,
unless its shards are missing or they have leases (leases.py).
All these numbers follow from the manifest. With local data or a custom model, a work unit is only a number of tokens.
If the length is in epochs of local data, it is a fraction of every site's data instead, and is used once all have trained it.
"""

import math
from dataclasses import dataclass, replace
from typing import Self

from protocol.run.manifest import Manifest

BLOCK_UNITS = 1024
"""The most work units in a block."""
_MIN_EPOCHS = 1e-6
_LOCAL_EPOCH_TOKENS = 1 << 29
"""Replaces the unknown size of local data in a run that has no length in tokens."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkUnits:
    """The number and size of a run's work units.

    Args:
        num_parts: work units per shard.
        mean_tokens: mean size of a work unit.
        total: work units of the whole run; 0 if it has no length in tokens.
    """

    num_shards: int
    num_parts: int
    mean_tokens: float
    total: int

    @classmethod
    def of_run(cls, manifest: Manifest) -> Self:
        """An epoch has about BLOCK_UNITS work units or more, and so has a shorter run. But a unit has at least one sequence."""
        if epochs := manifest.sync.total_epochs:
            num_parts = math.ceil(BLOCK_UNITS / min(max(epochs, _MIN_EPOCHS), 1.0))
            return cls(num_shards=1, num_parts=num_parts, mean_tokens=manifest.sequence_tokens, total=0).with_epochs(
                epochs
            )
        total_tokens = manifest.sync.total_tokens
        num_shards = manifest.data.num_shards if manifest.shard_index else 1
        epoch_tokens = manifest.train_tokens or total_tokens or _LOCAL_EPOCH_TOKENS
        if manifest.shard_index and manifest.data.expected_tokens:  # later parts have shards of the same size
            shard_tokens = max(manifest.data.train_tokens // num_shards, 1)
            num_shards = max(epoch_tokens // shard_tokens, 1)
            epoch_tokens = num_shards * shard_tokens
        target_parts = BLOCK_UNITS * epoch_tokens // (num_shards * min(epoch_tokens, total_tokens or epoch_tokens))
        num_sequences = epoch_tokens // (num_shards * manifest.sequence_tokens) - 1
        num_parts = max(1, min(target_parts, num_sequences))
        num_per_epoch = num_shards * num_parts
        total = -(-total_tokens * num_per_epoch // epoch_tokens)  # rounded up
        return cls(num_shards=num_shards, num_parts=num_parts, mean_tokens=epoch_tokens / num_per_epoch, total=total)

    def with_length(self, total_tokens: int) -> Self:
        """A copy with equal work units and blocks, for a run of another length."""
        return replace(self, total=math.ceil(total_tokens / self.mean_tokens * (1 - 1e-12)))

    def with_epochs(self, total_epochs: float) -> Self:
        """Like `with_length`, for a length in epochs of local data."""
        return replace(self, total=max(round(total_epochs * self.num_per_epoch), 1))

    @property
    def num_per_epoch(self) -> int:
        """The number of work units in an epoch."""
        return self.num_shards * self.num_parts

    def block(self, number: int) -> range:
        """The numbers of the work units in a block; empty after the end of the run."""
        return range(self._first_of(number), self._first_of(number + 1))

    def block_of(self, unit: int) -> int:
        """The number of the block that has this work unit."""
        return ((unit + 1) * math.ceil(self.num_per_epoch / BLOCK_UNITS) - 1) // self.num_per_epoch

    def _first_of(self, block: int) -> int:
        first = block * self.num_per_epoch // math.ceil(self.num_per_epoch / BLOCK_UNITS)
        return min(first, self.total or first)


def num_epochs(manifest: Manifest) -> float | None:
    """The length of the run in epochs; None if that is not known."""
    total_tokens = manifest.sync.total_tokens
    if total_tokens and manifest.train_tokens:
        return total_tokens / manifest.train_tokens
    return manifest.sync.total_epochs or None
