"""What each rank of a cluster has of the model: a whole copy (replicated_model.py), or a shard (sharded_model.py).

All ranks must call the same methods in the same order, with the same arguments. The exception are whole tensors, which
only rank 0 has.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch import distributed as dist

from model.architectures.layers.precision import Precision
from model.architectures.transformer import enable_activation_checkpointing
from model.data.batch_format import known_packing, num_inner_starts
from model.data.batches import num_targets
from model.training.initial_model import model_shapes
from model.training.memory_optimizations import MemoryOptimizations
from model.training.mixed_precision import MixedPrecision
from model.training.moments import State
from model.training.optimizer import InnerOptimizer
from protocol.run.manifest import Manifest

OptimizerState = dict[int, State]
GroupSettings = Sequence[Mapping[str, float]]


@dataclass(frozen=True, kw_only=True)
class RankPlan:
    """All that a rank needs to know about the model. See `Recipe` for the arguments.

    Args:
        stored_dtypes: the dtype of each parameter. Frozen ones may have 16 bits.
        buffers: the values of the model's buffers.
    """

    manifest: Manifest
    device_type: str
    num_threads: int
    precision: Precision
    stored_dtypes: Mapping[str, torch.dtype]
    buffers: Mapping[str, Tensor]
    optimizations: MemoryOptimizations
    is_sharded: bool
    compiles_layers: bool


class RankModel(ABC):
    """This rank's part of the model and of its optimizer. The weights are undefined until `scatter_weights` sets them."""

    _optimizer: InnerOptimizer

    def __init__(self, plan: RankPlan, *, device: torch.device, group: dist.ProcessGroup) -> None:
        self._plan = plan
        self._device = device
        self._group = group
        self._model = model_shapes(plan.manifest, None)
        for name, parameter in self._model.named_parameters():
            parameter.data = parameter.data.to(plan.stored_dtypes[name])
        if plan.optimizations.checkpointing:
            enable_activation_checkpointing(self._model)
        self._mean_loss = self._allocate()
        for name, buffer in self._model.named_buffers():
            buffer.copy_(plan.buffers[name])
        self._mixed = MixedPrecision(self._model, plan.precision, compiles=plan.compiles_layers)
        self.reset_optimizer()

    def add_gradient(self, sequences: Tensor) -> float:
        """Add the gradient of the loss summed over the trained tokens of `sequences`, int64 [B, T + 1]; returns that loss."""
        with self._mixed.autocast():
            loss = self._own_loss(sequences)
        (loss * self._mixed.loss_scale).backward()  # type: ignore[no-untyped-call]
        return self._sum(loss)

    def end_gradient(self, num_tokens: int) -> bool:
        """Turn the gradient into its mean over this many tokens. Returns False if it must be computed again."""
        gradients = self._summed_gradients()
        torch._foreach_mul_(gradients, 1.0 / (num_tokens * self._mixed.loss_scale))
        norm = torch.nn.utils.get_total_norm(gradients)
        dist.all_reduce(norm, group=self._group)  # so that all ranks decide in the same way
        return not self._mixed.must_repeat([norm])

    def take_step(self, settings: GroupSettings) -> Tensor:
        """Clip the gradient, take a step with these new values for each group, and return the norm before clipping."""
        for group, values in zip(self._optimizer.param_groups, settings, strict=True):
            group.update(values)
        return self._optimizer.clipped_step(self._model)

    @torch.no_grad()
    def summed_loss(self, sequences: Tensor) -> float:
        """The loss in nats, summed over the trained tokens of `sequences`, int64 [B, T + 1]."""
        with self._mixed.for_evaluation():
            return self._sum(self._own_loss(sequences))

    def _own_loss(self, sequences: Tensor) -> Tensor:
        """The summed loss of this rank's sequences. A rank without any must still take part, so it computes one that
        does not count."""
        losses = []
        for batch in self._model.passes(sequences):  # here, because all ranks must make the same number of passes
            own = batch.tensor_split(self._group.size())[self._group.rank()]
            computed = own if len(own) else batch[:1]
            with known_packing(num_inner_starts(computed)):
                losses.append(self._mean_loss(computed.to(self._device)) * num_targets(own))
        return torch.stack(losses).sum()

    def _sum(self, value: Tensor) -> float:
        total = value.detach().clone()
        dist.all_reduce(total, group=self._group)
        return float(total)

    @abstractmethod
    def _allocate(self) -> Callable[[Tensor], Tensor]:
        """Give the model its memory on the device; returns what computes the mean loss of sequences."""

    @abstractmethod
    def _summed_gradients(self) -> list[Tensor]:
        """This rank's part of the gradient that all ranks have computed together."""

    @abstractmethod
    def clear_gradient(self) -> None:
        """Begin a new gradient."""

    @abstractmethod
    def reset_optimizer(self) -> None:
        """Forget the state of the optimizer."""

    @abstractmethod
    def gather_optimizer(self) -> OptimizerState:
        """On rank 0, the `state_dict` that the optimizer of a single process would have."""

    @abstractmethod
    def scatter_optimizer(self, indices: Sequence[int], *, saved: OptimizerState | None = None) -> None:
        """Restore the `state_dict` of a single process. Only rank 0 has it as `saved`; the others know its keys."""

    @abstractmethod
    def gather_weights(self, names: Sequence[str], *, into: Mapping[str, Tensor] | None = None) -> None:
        """Copy the parameters with these names into these tensors of rank 0, one at a time."""

    @abstractmethod
    def scatter_weights(self, names: Sequence[str], *, weights: Mapping[str, Tensor] | None = None) -> None:
        """Replace the parameters with these names by the `weights` of rank 0, one at a time."""
