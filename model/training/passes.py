"""The forward and backward pass of a micro-batch, for a lone device, a rank of a cluster and a trial.

It never waits for the device, so a GPU can replay it as a graph (kernels/graphs.py). A stage runs the two halves at different
times, with the same batch and layers (node/pipeline/passes/worker.py).
"""

import contextlib
import functools
import logging
from collections.abc import Callable

from torch import Tensor

from kernels.graphs import Graphs
from model.architectures.language_model import LanguageModel
from model.architectures.layers.loss import HeadLoss
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.planning import Batch
from model.training.mixed_precision import MixedPrecision
from model.training.objective import Objective

logger = logging.getLogger(__name__)

PASSES_BEFORE_COMPILING = 32
"""So the owner sees progress first. It counts passes and not seconds, so that all ranks of a cluster compile at once."""


class Passes:
    """Adds gradients to those of a model's parameters.

    Args:
        objective: by default the cross entropy of the next token.
        summed_loss: by default that of the model.
        one_pass: gives a block around each pass (see `OffloadedModel`).
        may_compile: is called once, after the first passes. If it returns True, a wrapped model compiles its layers.
    """

    def __init__(
        self,
        model: LanguageModel,
        *,
        mixed: MixedPrecision,
        graphs: Graphs | None = None,
        objective: Objective | None = None,
        summed_loss: Callable[[Batch, HeadLoss], Tensor] | None = None,
        one_pass: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
        may_compile: Callable[[], bool] | None = None,
    ) -> None:
        self.model = model
        self.mixed = mixed
        self.graphs = graphs or Graphs(model.device)
        self.objective = objective or Objective()
        self._summed_loss = summed_loss or model.summed_loss
        self._one_pass = one_pass
        self._may_compile = may_compile
        self._num_passes = 0

    def add(self, sequences: Tensor, *, weight: float = 1.0) -> Tensor:
        """Add the gradient of the summed loss of int64 `sequences` [B, T + 1], times the loss scale. Returns that loss.

        Args:
            weight: multiplies the loss.
        """
        self._compile_if_due()
        with self.mixed.autocast():
            batch = self.model.plan(sequences, has_fixed_shapes=self.graphs.is_on)
        batch = self.objective.plan(batch, sequences)
        if batch.groups and self.graphs.is_on:  # hardly any of their shapes would come again
            self.graphs.is_on = False
        kind = batch.kind, self.mixed.precision, self.mixed.loss_scale, weight, self.model.tunes_kernels and batch.shape
        compute = functools.partial(self._forward_backward, batch, weight)
        return self.graphs.run(compute, batch.values(), kind=kind, shape=batch.shape, size=batch.ids.numel())

    def _forward_backward(self, batch: Batch, weight: float, values: Tensor) -> Tensor:
        with self._one_pass():
            with self.mixed.autocast():
                loss = self._summed_loss(batch.with_values(values), self.objective.summed_loss) * weight
            (loss * self.mixed.loss_scale).backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def _compile_if_due(self) -> None:
        self._num_passes += 1
        if self._num_passes > PASSES_BEFORE_COMPILING and self._may_compile and isinstance(self.model, WrappedModel):
            may_compile, self._may_compile = self._may_compile, None
            logger.info("Compiling the layers. That takes a minute or two at first, and training is faster afterwards")
            self.graphs.forget()
            self.model.compiler.is_on = may_compile()
