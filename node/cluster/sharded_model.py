"""One rank's share of a model: some rows of each parameter, of its gradient and of its optimizer state.

FSDP2 gathers the weights of a layer just before they are used, and frees them afterwards. It sums the layer's gradient
over all ranks, and leaves each rank its rows. The embedding and the head stay gathered during a micro-batch.

All ranks must call the same methods in the same order, with the same arguments. The exception are whole tensors, which
only rank 0 has.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from model.data.batches import num_targets
from model.optim import build_optimizer
from model.transformer import Transformer, enable_activation_checkpointing
from node.cluster.optimizer import OptimizerState, ShardedOptimizer
from node.cluster.rows import gather_rows, scatter_rows
from node.training.initial_model import model_shapes
from protocol.manifest import Manifest


@dataclass(frozen=True, kw_only=True)
class ShardingPlan:
    """All that a rank needs to know about the model.

    Args:
        device_type: cpu or cuda.
        precision: the dtype of matrix products, fp32 or bf16.
        muon_dtype: the dtype in which Muon orthogonalises.
        stored_dtypes: the dtype of each parameter. Frozen ones may have 16 bits.
        checkpointing: whether to use activation checkpointing.
    """

    manifest: Manifest
    device_type: str
    num_threads: int
    precision: str
    muon_dtype: torch.dtype
    stored_dtypes: Mapping[str, torch.dtype]
    checkpointing: bool


class _LossModule(nn.Module):
    """FSDP2 gathers weights around `forward`, but the model uses its embedding and head outside of its own."""

    def __init__(self, model: Transformer) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor) -> Tensor:
        return self.model.loss(tokens)


class ShardedModel:
    """This rank's share of the model and of its optimizer. The weights are undefined until `scatter_weights` sets them."""

    def __init__(self, plan: ShardingPlan, *, device: torch.device, group: dist.ProcessGroup) -> None:
        self._plan = plan
        self._device = device
        self._group = group
        self._model = cast(Transformer, model_shapes(plan.manifest, None))
        for name, parameter in self._model.named_parameters():
            parameter.data = parameter.data.to(plan.stored_dtypes[name])
        if plan.checkpointing:
            enable_activation_checkpointing(self._model)
        self._loss = _LossModule(self._model)
        self._shard()
        self._parameters = dict(self._model.named_parameters())
        self._rows = {parameter: _own_rows(parameter) for parameter in self._parameters.values()}
        self.reset_optimizer()

    def _shard(self) -> None:
        mesh = DeviceMesh.from_group(self._group, self._device.type)
        # With autocast alone, autograd would keep a bf16 copy of all weights on each rank.
        dtype = torch.bfloat16 if self._plan.precision == "bf16" else None
        policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32, cast_forward_inputs=False)
        for module in (*self._model.model.layers.values(), self._loss):
            sharded = fully_shard(module, mesh=mesh, mp_policy=policy)
            # Sum the gradients. Their mean would be wrong, because the ranks have different numbers of trained tokens.
            sharded.set_gradient_divide_factor(1.0)
            sharded.set_force_sum_reduction_for_comms(True)
        tables = dict(self._model.named_buffers())
        self._loss.to_empty(device=self._device)
        for name, buffer in self._model.named_buffers():
            buffer.copy_(tables[name])

    def add_gradient(self, sequences: Tensor, scale: float) -> float:
        """Add the gradient of `scale` times the loss summed over the trained tokens of `sequences`, int64 [B, T + 1].

        Returns:
            This loss.
        """
        loss = self._own_loss(sequences) * scale
        loss.backward()  # type: ignore[no-untyped-call]
        return self._sum(loss)

    @torch.no_grad()
    def summed_loss(self, sequences: Tensor) -> float:
        """The loss in nats, summed over the trained tokens of `sequences`, int64 [B, T + 1]."""
        loss = self._own_loss(sequences)
        cast(FSDPModule, self._loss).reshard()  # otherwise the next pass would use this embedding, even if it is old
        return self._sum(loss)

    def _own_loss(self, sequences: Tensor) -> Tensor:
        """The summed loss of this rank's sequences. A rank without any must still take part, so it computes one that
        does not count."""
        own = sequences.tensor_split(self._group.size())[self._group.rank()]
        with torch.autocast(self._device.type, dtype=torch.bfloat16, enabled=self._plan.precision == "bf16"):
            mean: Tensor = self._loss((own if len(own) else sequences[:1]).to(self._device))
        return mean * num_targets(own)

    def _sum(self, value: Tensor) -> float:
        total = value.detach().clone()
        dist.all_reduce(total, group=self._group)
        return float(total)

    def clear_gradient(self) -> None:
        """Delete the gradient."""
        for parameter, rows in self._rows.items():
            parameter.grad = rows.grad = None

    def take_step(self, settings: Sequence[Mapping[str, float]]) -> None:
        """Clip the gradient and take a step of the optimizer. `settings` has the new values for each group."""
        for parameter, rows in self._rows.items():
            rows.grad = None if parameter.grad is None else _own_rows(parameter.grad)
        for group, values in zip(self._optimizer.param_groups, settings, strict=True):
            group.update(values)
        self._optimizer.step()

    def reset_optimizer(self) -> None:
        """Forget the state of the optimizer."""
        inner = self._plan.manifest.inner
        groups = build_optimizer(self._model, inner.optimizer, weight_decay=inner.weight_decay).param_groups
        self._optimizer = ShardedOptimizer(
            [group | {"params": [self._rows[each] for each in group["params"]]} for group in groups],
            shapes={rows: parameter.shape for parameter, rows in self._rows.items()},
            ranks=self._group,
            dtype=self._plan.muon_dtype,
        )

    def gather_optimizer(self) -> OptimizerState:
        """See `ShardedOptimizer.gather_state`."""
        return self._optimizer.gather_state()

    def scatter_optimizer(self, keys: Mapping[int, list[str]], *, saved: OptimizerState | None = None) -> None:
        """See `ShardedOptimizer.scatter_state`."""
        self._optimizer.scatter_state(keys, saved)

    def gather_weights(self, names: Sequence[str], *, into: Mapping[str, Tensor] | None = None) -> None:
        """Copy the parameters with these names into these tensors of rank 0, one at a time."""
        for name in names:
            parameter = self._parameters[name]
            whole = gather_rows(self._rows[parameter], len(parameter), target=0, group=self._group)
            if into is not None and whole is not None:
                into[name].copy_(whole)

    def scatter_weights(self, names: Sequence[str], *, weights: Mapping[str, Tensor] | None = None) -> None:
        """Replace the parameters with these names by the `weights` of rank 0, one at a time."""
        for name in names:
            parameter = self._parameters[name]
            whole = None if weights is None else weights[name].detach()
            scatter_rows(self._rows[parameter], len(parameter), whole=whole, source=0, group=self._group)


def _own_rows(sharded: Tensor) -> Tensor:
    """This rank's rows of a tensor of FSDP2, which share its memory."""
    return cast(DTensor, sharded).to_local().detach()
