"""The part of a trainer that depends on the hardware: one device (device_backend.py), or several (node/learners/cluster/)."""

import contextlib
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Protocol

from torch import Tensor

from model.architectures.language_model import LanguageModel
from model.evaluate import LossSum
from model.training.flat_parameters import FlatParameters
from model.training.optimizer import InnerOptimizer
from model.training.recipe import Recipe


class Backend(Protocol):
    """Holds a full model, and computes its gradients and losses. Batches are int64 [B, T + 1]."""

    recipe: Recipe
    model: LanguageModel
    flat: FlatParameters
    """The trained weights of `model` as one vector θ. On a cluster, this is a copy of the weights that train."""
    gathers_state: bool
    """Whether the optimizer's state is in other processes, so that a checkpoint must first collect it in RAM."""

    @property
    def devices(self) -> str:
        """The devices that train, for the owner."""

    @property
    def loss_batch_size(self) -> int:
        """The most sequences that a batch for `loss` may have."""

    def new_optimizer(self) -> InnerOptimizer:
        """A new optimizer with an empty state. It replaces the previous one."""

    def compute_gradient(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, Tensor]:
        """Compute the gradient of the mean loss, and return that loss without waiting for it.

        Yield soon after `must_pause()` has become true.
        """

    def loss(self, batches: Iterable[Tensor]) -> LossSum:
        """The loss of the weights in use."""

    def using(self, weights: Mapping[str, Tensor]) -> contextlib.AbstractContextManager[None]:
        """Use other weights inside the block."""

    def read_weights(self, span: slice) -> None:
        """Bring θ[span] up to date."""

    def write_weights(self, span: slice) -> None:
        """Train on from the present θ[span]. Unless that is all of θ, call `read_weights` before changing it."""
