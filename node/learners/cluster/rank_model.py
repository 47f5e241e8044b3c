"""What each rank of a cluster has of the model: a whole copy (replicated_model.py), or a shard (sharded_model.py).

All ranks must call the same methods in the same order, with the same arguments. The exception are whole tensors, which
only rank 0 has.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch import distributed as dist

from kernels.graphs import Graphs
from model.architectures.layers.loss import HeadLoss, next_token_loss
from model.architectures.layers.precision import Precision
from model.architectures.lora import use_int8
from model.architectures.transformer import enable_activation_checkpointing
from model.data.planning import Batch
from model.data.rehearsal import Rehearsal
from model.training.choose_precision import late_compiling
from model.training.initial_model import model_shapes
from model.training.keeping import KeepingObjective
from model.training.memory_optimizations import MemoryOptimizations
from model.training.mixed_precision import MixedPrecision
from model.training.moments import State
from model.training.objective import Objective
from model.training.optimizer import InnerOptimizer
from model.training.passes import Passes
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.run.manifest import Manifest
from protocol.run.step_rule import StepSettings

OptimizerState = dict[int, State]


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
    uses_triton: bool = False
    replays: bool = False
    rehearsal: Rehearsal | None = None

    def objective(self, device: torch.device) -> Objective:
        return KeepingObjective(self.rehearsal, device=device) if self.rehearsal else Objective()

    def recipe(self, device: torch.device) -> Recipe:
        """What a rank's checks need to know."""
        return Recipe(
            device=device,
            precision=self.precision,
            optimizations=self.optimizations,
            is_sharded=self.is_sharded,
            compiles_layers=self.compiles_layers,
        )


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
        if plan.precision.int8:
            use_int8(self._model)
        self._summed_loss = self._allocate()
        for name, buffer in self._model.named_buffers():
            buffer.copy_(plan.buffers[name])
        self._mixed = MixedPrecision(device, plan.precision)
        self._graphs = Graphs(device, is_on=plan.replays)
        trial = replace(RecipeTrial.of_run(plan.manifest, device), base_bits=16)  # ranks get dequantized weights
        may_compile = late_compiling(trial, plan.recipe(device))
        self._passes = Passes(
            self._model,
            mixed=self._mixed,
            graphs=self._graphs,
            objective=plan.objective(device),
            summed_loss=self._summed_loss,
            may_compile=may_compile,
        )
        self.reset_optimizer()

    def add_gradient(self, sequences: Tensor) -> float:
        """Add the gradient of the loss summed over the trained tokens of `sequences`, int64 [B, T + 1]; returns that loss."""
        return self._sum([self._passes.add(own, weight=weight) for own, weight in self._own_parts(sequences)])

    def end_gradient(self, num_tokens: int) -> bool:
        """Turn the gradient into its mean over this many tokens. Returns False if it must be computed again."""
        gradients = self._summed_gradients()
        torch._foreach_mul_(gradients, 1.0 / (num_tokens * self._mixed.loss_scale))
        norm = torch.nn.utils.get_total_norm(gradients)
        dist.all_reduce(norm, group=self._group)  # so that all ranks decide in the same way
        return not self._mixed.must_repeat([norm])

    def take_step(self, settings: StepSettings, loss: float) -> float:
        """See `InnerOptimizer.update`."""
        return float(self._optimizer.update(settings, torch.tensor(loss)))

    @torch.no_grad()
    def summed_loss(self, sequences: Tensor) -> float:
        """The loss in nats, summed over the trained tokens of `sequences`, int64 [B, T + 1]."""
        self._graphs.release()  # a rank cannot try again if memory runs out
        parts = self._own_parts(sequences)
        return self._sum(
            [
                weight * self._summed_loss(self._model.plan(own).to(self._device), next_token_loss)
                for own, weight in parts
            ]
        )

    def _own_parts(self, sequences: Tensor) -> Iterator[tuple[Tensor, float]]:
        """This rank's sequences, with the weight of their loss. All ranks must make the same passes, so a rank without any
        computes one that does not count."""
        for batch in self._model.passes(sequences):
            own = batch.tensor_split(self._group.size())[self._group.rank()]
            yield (own, 1.0) if len(own) else (batch[:1], 0.0)

    def _sum(self, losses: list[Tensor]) -> float:
        total = torch.stack(losses).sum()
        dist.all_reduce(total, group=self._group)
        return float(total)

    @abstractmethod
    def _allocate(self) -> Callable[[Batch, HeadLoss], Tensor]:
        """Give the model its memory on the device; returns what computes the summed loss of a batch."""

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
