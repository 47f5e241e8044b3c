"""The table of inner optimizers: the update rule and the defaults of each.

To add one, give it an entry in INNER_OPTIMIZERS, and add its name to `InnerSpec.optimizer` in the manifest. Checkpoints,
8-bit state, bf16 weights, sharding and the estimates of memory and disk space all follow from the entry. A rule sees only
fp32 tensors; optimizer.py applies it. It must not read a value from the device, because a GPU replays it as a graph.

Muon (Jordan et al. 2024) orthogonalises the momentum of each matrix, so that a step is about equally large in all
directions. Its steps are scaled to the size of AdamW's (arXiv 2502.16982), so the embeddings can use the same learning rate.
torch.optim.Muon is not used. It takes one matrix at a time, which leaves a GPU idle, and always computes in bfloat16,
which is up to 200 times slower than fp32 on CPUs without bfloat16 instructions.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from kernels.adamw import adamw
from model.training.moments import MEAN, MEAN_SQUARE, MOMENTUM
from model.training.muon import orthogonalize

BETAS = 0.9, 0.95
"""Decay rates of the means of the gradient and of its square in AdamW."""
MUON_MOMENTUM = 0.9
"""Decay rate of the mean gradient in Muon."""
ADAMW_RMS = 0.2
"""Typical root mean square of an AdamW step with a learning rate of 1."""
LOWEST_MEASURED_RANK = 4
"""Adapters of a lower rank get the default learning rate of this one."""

Group = dict[str, Any]
"""A parameter group. It has `lr`, `weight_decay`, `smoothing` and `batch_tokens` (see `StepSettings`)."""
StateLists = dict[str, list[Tensor]]
"""For each key of the state, one tensor per parameter."""


class Hyperparameters(NamedTuple):
    """The settings of a group in one step, as scalars on the device."""

    lr: Tensor
    weight_decay: Tensor
    smoothing: Tensor


@dataclass(frozen=True, kw_only=True)
class ElementwiseRule:
    """A rule that treats each value separately. So it may get only a chunk of a parameter, or one rank's rows.

    Args:
        moments: the names of the state's tensors. Each has the shape of its parameter, and starts at zero. The name of
            a mean square must end in `_sq` (moments.py).
        step: gets weights, their gradients, their state and the hyperparameters, and changes weights and state in place.
            The state also has the scalar `step`, in which the rule may count its steps.
    """

    moments: tuple[str, ...]
    step: Callable[[list[Tensor], list[Tensor], StateLists, Hyperparameters], None]


@dataclass(frozen=True, kw_only=True)
class MatrixRule:
    """A rule that needs whole matrices. It trains those of the linear layers, and ADAMW trains all other parameters.

        W ← (1 − lr · weight_decay) · W − step_size · transform(direction)

    Args:
        moments: as in `ElementwiseRule`.
        to_directions: gets the gradients and the moments of B matrices, each [B, m · n]. It updates the moments, and
            overwrites the gradients with the directions. It must treat each value separately.
        transform: maps whole directions [B, m, n] to updates of that shape. It may compute in the given dtype. It also
            gets `is_small_batch`, so that its cost can stay small beside that of the gradient.
        step_size: from the learning rate and the shape of the matrix.
    """

    moments: tuple[str, ...]
    to_directions: Callable[[Tensor, dict[str, Tensor], Hyperparameters], None]
    transform: Callable[[Tensor, torch.dtype, bool], Tensor]
    step_size: Callable[[Tensor, torch.Size], Tensor]


@dataclass(frozen=True, kw_only=True)
class OptimizerEntry:
    """All that differs between inner optimizers.

    Args:
        warmup_steps: the default of `inner.warmup_steps`.
        lr_times_width: the default learning rate from scratch is this, divided by the width of the model.
        adapter_lr_factor: the default learning rate of adapters is this many times that for full fine-tuning.
        equal_rate_ranks: the lowest and the highest rank with that rate; see `rank_factor`.
    """

    rule: ElementwiseRule | MatrixRule
    warmup_steps: int
    lr_times_width: float
    adapter_lr_factor: float
    equal_rate_ranks: tuple[int, int] = LOWEST_MEASURED_RANK, 16

    def rank_factor(self, rank: int) -> float:
        """Outside `equal_rate_ranks`, the rate of adapters is proportional to 1 / √rank (arXiv 2602.06204)."""
        lowest, highest = self.equal_rate_ranks
        rank = max(rank, LOWEST_MEASURED_RANK)
        return math.sqrt(min(max(rank, lowest), highest) / rank)


def _adamw_step(weights: list[Tensor], gradients: list[Tensor], state: StateLists, values: Hyperparameters) -> None:
    exponent = values.smoothing.clamp(min=1.0).reciprocal()
    settings = torch.stack([values.lr, values.weight_decay, *((math.log(beta) * exponent).exp() for beta in BETAS)])
    torch._foreach_add_(state["step"], 1.0)
    for step, *tensors in zip(state["step"], weights, gradients, state[MEAN], state[MEAN_SQUARE], strict=True):
        weight, gradient, mean, mean_square = (tensor.view(-1) for tensor in tensors)
        adamw(weight, gradient, mean, mean_square, step, settings, 1e-8)


def _nesterov_momentum(gradients: Tensor, moments: dict[str, Tensor], values: Hyperparameters) -> None:
    beta = (math.log(MUON_MOMENTUM) / values.smoothing).exp()
    gradients.lerp_(moments[MOMENTUM].lerp_(gradients, 1 - beta), beta)


ADAMW = ElementwiseRule(moments=(MEAN, MEAN_SQUARE), step=_adamw_step)
MUON = MatrixRule(
    moments=(MOMENTUM,),
    to_directions=_nesterov_momentum,
    transform=orthogonalize,
    step_size=lambda lr, shape: lr * (ADAMW_RMS * max(shape) ** 0.5),
)

INNER_OPTIMIZERS = {
    "adamw": OptimizerEntry(
        rule=ADAMW,
        warmup_steps=100,  # with a short warmup, a swarm learns hardly more than one peer
        lr_times_width=0.5,
        adapter_lr_factor=10.0,
    ),
    "muon": OptimizerEntry(
        rule=MUON,
        warmup_steps=16,  # a long warmup only costs time
        lr_times_width=0.85,
        adapter_lr_factor=30.0,
        equal_rate_ranks=(16, 64),
    ),
}
DEFAULT_OPTIMIZER = "muon"
FULL_FINE_TUNING_OPTIMIZER = "adamw"
"""The default for full fine-tuning, which learns as much with AdamW, in less time."""
