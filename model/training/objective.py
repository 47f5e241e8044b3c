"""What a training step minimises. By default that is the cross entropy of the next token.

Another objective is a subclass, and runs in the same step (gradients.py, passes.py). The host does all that depends on the
data in `begin_step` and `plan`. `summed_loss` runs on the device and may be replayed as a graph. So it must not wait for the
device, and may read only its arguments and tensors that keep their address. Numbers that change between passes come as the
`labels` and `extras` of the batch, which may be indices in such tensors.
"""

from torch import Tensor

from model.architectures.layers.loss import HeadInput, next_token_loss
from model.data.batches import num_targets
from model.data.planning import Batch


class Objective:
    """The cross entropy of the next token. All `sequences` are int64 [B, T + 1] in RAM."""

    def count(self, sequences: Tensor) -> int:
        """The loss of a step on `sequences` is the sum of all `summed_loss` divided by this number."""
        return num_targets(sequences)

    def begin_step(self, sequences: Tensor) -> Tensor:
        """The sequences that a step on `sequences` computes. It may split them into micro-batches between any two rows."""
        return sequences

    def plan(self, batch: Batch, sequences: Tensor) -> Batch:
        """The `batch` of a micro-batch of `sequences`, with all that `summed_loss` needs. Several threads may call this."""
        return batch

    def summed_loss(self, head: HeadInput, batch: Batch) -> Tensor:
        """The loss of a micro-batch, an fp32 scalar. `head` has one row for each of the batch's targets."""
        return next_token_loss(head, batch)
