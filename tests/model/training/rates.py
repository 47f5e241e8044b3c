"""The learning rates that optimizers really use."""

import contextlib
import statistics
from collections.abc import Iterator
from unittest import mock

from torch import Tensor

from model.training.optimizer import InnerOptimizer
from model.training.optimizer_table import Hyperparameters


@contextlib.contextmanager
def recording_rates() -> Iterator[list[float]]:
    """The rate of each step of any optimizer on a CPU, with the loss factor, as a mean over the trained tensors."""
    rates: list[float] = []
    real_step = InnerOptimizer._step

    def step(optimizer: InnerOptimizer, hyperparameters: Tensor) -> None:
        groups = zip(optimizer.param_groups, hyperparameters, strict=True)
        rates.append(
            statistics.fmean(float(Hyperparameters(*row).lr) for group, row in groups for _ in group["params"])
        )
        real_step(optimizer, hyperparameters)

    with mock.patch.object(InnerOptimizer, "_step", step):
        yield rates
