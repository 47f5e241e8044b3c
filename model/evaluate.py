"""Adds up the loss of a model over several batches, which may have different numbers of trained tokens."""

import math
from collections.abc import Iterable
from typing import NamedTuple, Self

from torch import Tensor

from model.data.batches import num_targets


class LossSum(NamedTuple):
    """A loss in nats, summed over `num_tokens` predicted tokens. With DPO, that number counts pairs."""

    nats: float
    num_tokens: int
    num_correct: float = 0.0
    """With DPO, the pairs whose chosen answer has gained more probability than the rejected one."""

    @classmethod
    def of_batch(cls, mean: Tensor | float, batch: Tensor) -> Self:
        """The sum for a batch [B, T + 1] whose mean loss is `mean`."""
        num_tokens = num_targets(batch)
        return cls(float(mean) * num_tokens, num_tokens)

    @classmethod
    def total(cls, parts: Iterable[LossSum]) -> Self:
        """The sum of several sums."""
        return cls(*map(sum, zip(cls(0.0, 0), *parts, strict=True)))

    @property
    def mean(self) -> float:
        """Nats per token."""
        return self.nats / self.num_tokens

    @property
    def accuracy(self) -> float:
        """With DPO, the fraction of correct pairs."""
        return self.num_correct / self.num_tokens

    def bits_per_byte(self, num_bytes: int) -> float:
        """The loss per byte of the predicted text. Unlike `mean`, it can be compared between tokenizers."""
        return self.nats / math.log(2) / max(num_bytes, 1)
