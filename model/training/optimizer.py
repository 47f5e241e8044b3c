"""Applies the rules of the inner optimizers (optimizer_table.py) to a model, and keeps their state.

The state may have 8 bits per value (model/training/moments.py), and the weights 16. A step is always computed in fp32.
Its hyperparameters reach the device as one tensor, so a GPU can replay it as a graph.
"""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from kernels.graphs import Graphs
from kernels.stochastic_rounding import write_rounded
from kernels.threads import in_threads
from model.architectures.layers.linear import Linear
from model.architectures.transformer import trained_parameters
from model.training.moments import Moments, State, chunks_of, moment_bytes
from model.training.muon import in_batches, is_small_batch
from model.training.optimizer_table import ADAMW, INNER_OPTIMIZERS, Group, Hyperparameters, MatrixRule
from model.training.recipe import Recipe
from protocol.helpers.time_account import spending
from protocol.run.manifest import InnerSpec
from protocol.run.step_rule import LEARNT_LOSS, StepSettings

CLIP_NORM = 1.0
"""Gradients are scaled down to this global L2 norm."""
_NORM_VALUES = 1 << 22
MAX_PARALLEL_BATCHES = 8
"""More threads would need too much memory for the step of a `MatrixRule`."""


class InnerOptimizer:
    """Trains each parameter group by its own rule.

    This is no subclass of `torch.optim.Optimizer`, whose constructor takes seconds to import torch's compiler.

    Args:
        groups: each has the keys `params`, `weight_decay` and `rule`, which is an `ElementwiseRule` or a `MatrixRule`.
            With a `smoothing` of s, all moment estimates cover s times as many steps.
        matrix_dtype: the dtype for `MatrixRule.transform`.
        state_bits: 32 or 8.
        device: computes the step; by default that of the parameters. The moments always stay beside the parameters.
        graphs: those of the model's passes, so that all share their memory.
    """

    def __init__(
        self,
        groups: Iterable[Group],
        *,
        matrix_dtype: torch.dtype = torch.float32,
        state_bits: int = 32,
        device: torch.device | None = None,
        graphs: Graphs | None = None,
    ) -> None:
        self.param_groups: list[Group] = [
            {"lr": 0.0, "smoothing": 1.0, "batch_tokens": math.inf, **group} for group in groups
        ]
        self.state: dict[Tensor, State] = {}
        self.matrix_dtype = matrix_dtype
        self._device = device or self._parameters()[0].device
        self._moments = Moments(self._device, bits=state_bits, stored_on=self._parameters()[0].device)
        self._graphs = graphs or Graphs(self._device)
        self._graphs.forget()  # those of the previous optimizer
        self._loss = torch.zeros((), device=self._device)

    @spending("optimizer")
    def update(self, settings: StepSettings, loss: Tensor) -> Tensor:
        """Clip the gradient, and take a step. Returns the norm before clipping, without waiting for the device.

        Args:
            loss: that of the gradient's batch, for LEARNT_LOSS; NaN if it is unknown.
        """
        set_learning_rate(self, settings.learning_rate, smoothing=settings.smoothing)
        for group in self.param_groups:
            group["batch_tokens"] = settings.batch_tokens
            if group.get("weight_decay"):  # norms have none
                group["weight_decay"] = settings.weight_decay
        self._loss.copy_(loss)
        shapes = self._matrix_shapes
        costly = tuple(is_small_batch(shape, settings.batch_tokens) for shape in shapes)
        return self._graphs.run(self._clip_and_step, self._hyperparameters(), kind="update", shape=costly)

    def step(self) -> None:
        """Change all parameters that have a gradient, by the settings of their groups and without clipping."""
        self._step(self._hyperparameters().to(self._device))

    def _hyperparameters(self) -> Tensor:
        return torch.tensor(
            [[group[name] for name in Hyperparameters._fields] for group in self.param_groups], dtype=torch.float32
        )

    @functools.cached_property
    def _matrix_shapes(self) -> list[torch.Size]:
        return sorted({parameter.shape for parameter in self._parameters() if parameter.ndim == 2})

    @torch.no_grad()
    def _clip_and_step(self, hyperparameters: Tensor) -> Tensor:
        norm = self._gradient_norm()
        nn.utils.clip_grads_with_norm_(self._parameters(), CLIP_NORM, norm)
        hyperparameters[:, 0] *= (self._loss / LEARNT_LOSS).clamp(0.0, 1.0).nan_to_num(1.0)
        self._step(hyperparameters)
        return norm

    def _gradient_norm(self) -> Tensor:
        gradients = [parameter.grad for parameter in self._parameters() if parameter.grad is not None]
        if gradients and gradients[0].is_cpu:  # a CPU's norm of a large tensor is inexact
            gradients = [chunk for gradient in gradients for chunk in torch.split(gradient.flatten(), _NORM_VALUES)]
        return nn.utils.get_total_norm(gradients)

    @torch.no_grad()
    def _step(self, hyperparameters: Tensor) -> None:
        for group, row in zip(self.param_groups, hyperparameters, strict=True):
            if parameters := self._changed(group):
                step = self._step_matrices if isinstance(group["rule"], MatrixRule) else self._step_elementwise
                step(parameters, group, Hyperparameters(*row))

    def _changed(self, group: Group) -> list[Tensor]:
        return [parameter for parameter in group["params"] if parameter.grad is not None]

    def state_dict(self) -> dict[str, Any]:
        """Under "state", the state of each parameter by its index. The tensors are not copied."""
        return {
            "state": {
                index: self.state[weight] for index, weight in enumerate(self._parameters()) if weight in self.state
            }
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a copy of the "state" that `state_dict` returned, with any `state_bits`. The groups keep their settings."""
        self._graphs.forget()
        parameters = self._parameters()
        for index, state in state_dict["state"].items():
            self.state[parameters[index]] = self._moments.convert(state)

    def named_tensors(self) -> dict[str, Tensor]:
        """The state, with the names that it has in a checkpoint."""
        states = self.state_dict()["state"]
        return {f"optimizer.{index}.{key}": value for index, state in states.items() for key, value in state.items()}

    def load_named_tensors(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the result of `named_tensors`. Other tensors are ignored."""
        states: dict[int, dict[str, Tensor]] = {}
        for key, value in tensors.items():
            if key.startswith("optimizer."):
                _, index, name = key.split(".", 2)
                states.setdefault(int(index), {})[name] = value
        self.load_state_dict({"state": states})

    def _parameters(self) -> list[Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def _state_of(self, parameter: Tensor, group: Group) -> State:
        if parameter not in self.state:
            state = {name: torch.zeros((), device=self._device) for name in scalar_names(group)}
            for name in group["rule"].moments:
                state |= self._moments.zeros(name, parameter.shape)
            self.state[parameter] = state
        return self.state[parameter]

    def _step_elementwise(self, parameters: Sequence[Tensor], group: Group, values: Hyperparameters) -> None:
        in_fp32 = []
        for parameter in parameters:
            if all(tensor.dtype == torch.float32 for tensor in (parameter, *self._state_of(parameter, group).values())):
                in_fp32.append(parameter)
            else:
                self._step_in_chunks(parameter, group, values)
        if in_fp32:
            state = {
                key: [self.state[parameter][key] for parameter in in_fp32] for key in ("step", *group["rule"].moments)
            }
            group["rule"].step(in_fp32, [*map(_gradient, in_fp32)], state, values)

    def _step_in_chunks(self, parameter: Tensor, group: Group, values: Hyperparameters) -> None:
        """An fp32 copy of a whole embedding and its state would need more memory than the small formats save."""
        state = self.state[parameter]
        num_steps = state["step"].clone()
        for chunk in chunks_of(parameter):
            stored = parameter.view(-1)[chunk]
            weights = stored.to(self._device).float()
            gradient = _gradient(parameter).view(-1)[chunk].to(self._device).float()
            moments = {name: [self._moments.read(state, name, chunk)] for name in group["rule"].moments}
            state["step"].copy_(num_steps)  # otherwise each chunk would count as a step
            group["rule"].step([weights], [gradient], moments | {"step": [state["step"]]}, values)
            for name in moments:
                self._moments.write(state, name, moments[name][0], chunk)
            if weights is not stored:
                write_rounded(stored, weights)

    def _step_matrices(self, matrices: Sequence[Tensor], group: Group, values: Hyperparameters) -> None:
        is_cpu = self._device.type == "cpu"
        step = functools.partial(self._step_batch, group=group, values=values)
        in_threads(step, in_batches(matrices, is_cpu=is_cpu), max_workers=MAX_PARALLEL_BATCHES if is_cpu else 1)

    @torch.no_grad()  # in each thread
    def _step_batch(self, matrices: Sequence[Tensor], group: Group, values: Hyperparameters) -> None:
        """Take the step for matrices of equal shape."""
        updates = self._transform(self._directions(matrices, group, values), group)
        self._add_updates(matrices, updates, group, values, shape=matrices[0].shape)

    def _transform(self, directions: Tensor, group: Group) -> Tensor:
        is_costly = is_small_batch(directions.shape[1:], group["batch_tokens"])
        updates: Tensor = group["rule"].transform(directions, self.matrix_dtype, is_costly)
        return updates

    def _directions(self, matrices: Sequence[Tensor], group: Group, values: Hyperparameters) -> Tensor:
        """Add the gradients of B matrices [m, n] to their state, and return their directions, fp32 [B, m, n]."""
        states = [self._state_of(matrix, group) for matrix in matrices]
        directions = torch.stack([_gradient(matrix).to(self._device) for matrix in matrices]).float()
        moments = {name: self._moments.read_stacked(states, name) for name in group["rule"].moments}
        group["rule"].to_directions(directions.flatten(1), moments, values)
        for name, rows in moments.items():
            self._moments.write_stacked(states, name, rows)
        return directions

    @staticmethod
    def _add_updates(
        matrices: Sequence[Tensor], updates: Tensor, group: Group, values: Hyperparameters, *, shape: torch.Size
    ) -> None:
        """Apply weight decay and updates [B, m, n] to B matrices of this shape, or to some rows of each."""
        weights = [matrix.to(updates.device).float() for matrix in matrices]
        torch._foreach_mul_(weights, 1 - values.lr * values.weight_decay)
        steps = updates.contiguous().float()  # otherwise torch would launch a kernel for each matrix
        torch._foreach_sub_(weights, list(steps.mul_(group["rule"].step_size(values.lr, shape))))
        for matrix, new in zip(matrices, weights, strict=True):
            if new is not matrix:
                write_rounded(matrix, new)


def _gradient(parameter: Tensor) -> Tensor:
    assert parameter.grad is not None
    return parameter.grad


def scalar_names(group: Group) -> tuple[str, ...]:
    """The keys that the state of this group's parameters has besides the moments."""
    return () if isinstance(group["rule"], MatrixRule) else ("step",)


def parameter_groups(model: nn.Module, kind: str, *, weight_decay: float) -> list[Group]:
    """The groups for `InnerOptimizer`. Weight decay applies to matrices only, not to norms.

    Args:
        kind: a key of INNER_OPTIMIZERS.
        weight_decay: per unit of learning rate.
    """
    trained = trained_parameters(model)
    of_linear = {p for module in model.modules() if isinstance(module, Linear) for p in module.parameters()}
    rule = INNER_OPTIMIZERS[kind].rule
    needs_matrices = isinstance(rule, MatrixRule)
    matrices = {name: p for name, p in trained.items() if needs_matrices and p.ndim == 2 and p in of_linear}
    others = [p for name, p in trained.items() if name not in matrices]
    other_rule = ADAMW if needs_matrices else rule
    groups: list[Group] = [
        {"params": [p for p in others if p.ndim >= 2], "weight_decay": weight_decay, "rule": other_rule},
        {"params": [p for p in others if p.ndim < 2], "weight_decay": 0.0, "rule": other_rule},
    ]
    if matrices:
        groups.insert(0, {"params": [*matrices.values()], "weight_decay": weight_decay, "rule": rule})
    return groups


def build_optimizer(model: nn.Module, kind: str, *, weight_decay: float, **options: Any) -> InnerOptimizer:
    """The optimizer for a model whose parameters are in their final place. The `options` are those of `InnerOptimizer`."""
    return InnerOptimizer(parameter_groups(model, kind, weight_decay=weight_decay), **options)


def optimizer_for_run(
    model: nn.Module, inner: InnerSpec, recipe: Recipe, *, graphs: Graphs | None = None
) -> InnerOptimizer:
    """`build_optimizer` with the settings of a run and of this machine."""
    return build_optimizer(
        model,
        inner.optimizer,
        weight_decay=inner.weight_decay,
        matrix_dtype=recipe.precision.dtype,
        state_bits=recipe.optimizations.state_bits,
        device=recipe.device if recipe.optimizations.offloading else None,
        graphs=graphs,
    )


def state_bytes(model: nn.Module, kind: str, *, bits: int = 32) -> int:
    """The size of the optimizer's state. The model may be on the meta device."""
    return sum(
        len(group["rule"].moments) * moment_bytes(parameter.numel(), bits=bits)
        for group in parameter_groups(model, kind, weight_decay=0.0)
        for parameter in group["params"]
    )


def set_learning_rate(optimizer: InnerOptimizer, lr: float, *, smoothing: float = 1.0) -> None:
    """Give every parameter group this learning rate and this smoothing (see `InnerOptimizer`)."""
    for group in optimizer.param_groups:
        group["lr"] = lr
        group["smoothing"] = smoothing
