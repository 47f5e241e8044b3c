"""Adds up the loss of a model over several batches, which may have different numbers of trained tokens."""

import math
from collections.abc import Iterable
from typing import NamedTuple, Self

from torch import Tensor

from model.data.batches import num_targets


class LossSum(NamedTuple):
    """A loss in nats, summed over `num_tokens` predicted tokens."""

    nats: float
    num_tokens: int

    @classmethod
    def of_batch(cls, mean: Tensor | float, batch: Tensor) -> Self:
        """The sum for a batch [B, T + 1] whose mean loss is `mean`."""
        num_tokens = num_targets(batch)
        return cls(float(mean) * num_tokens, num_tokens)

    @classmethod
    def total(cls, parts: Iterable[LossSum]) -> Self:
        """The sum of several sums."""
        found = list(parts)
        return cls(sum(part.nats for part in found), sum(part.num_tokens for part in found))

    @property
    def mean(self) -> float:
        """Nats per token."""
        return self.nats / self.num_tokens

    def bits_per_byte(self, num_bytes: int) -> float:
        """The loss per byte of the predicted text. Unlike `mean`, it can be compared between tokenizers."""
        return self.nats / math.log(2) / max(num_bytes, 1)
