"""One rank's shard of a model: some rows of each parameter, of its gradient and of its optimizer state.

FSDP2 gathers the weights of a layer just before they are used, and frees them afterwards. It sums the layer's gradient
over all ranks, and leaves each rank its rows. The embedding and the head stay gathered during a micro-batch.
`ShardedOptimizer` takes the inner step on these rows.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import cast

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from model.architectures.language_model import LanguageModel
from model.architectures.layers.loss import HeadLoss
from model.data.planning import Batch
from model.training.moments import Moments
from model.training.optimizer import InnerOptimizer, parameter_groups, scalar_names
from model.training.optimizer_table import Group, Hyperparameters
from node.learners.cluster.rank_model import OptimizerState, RankModel
from node.learners.cluster.rows import gather_rows, scatter_rows
from protocol.errors import UserError


class _LossModule(nn.Module):
    """FSDP2 gathers weights around `forward`, but the model uses its embedding and head outside of its own."""

    def __init__(self, model: LanguageModel) -> None:
        super().__init__()
        self.model = model

    def forward(self, batch: Batch, loss: HeadLoss) -> Tensor:
        return self.model.summed_loss(batch, loss)


class ShardedModel(RankModel):
    """This rank's shard of the model and of its optimizer."""

    _optimizer: ShardedOptimizer

    def _allocate(self) -> Callable[[Batch, HeadLoss], Tensor]:
        self._loss = _LossModule(self._model)
        mesh = DeviceMesh.from_group(self._group, self._device.type)
        # With autocast alone, autograd would keep a 16-bit copy of all weights on each rank.
        dtype = None if self._plan.precision.dtype == torch.float32 else self._plan.precision.dtype
        policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32, cast_forward_inputs=False)
        for module in (*self._model.layers, self._loss):
            sharded = fully_shard(module, mesh=mesh, mp_policy=policy)
            # Sum the gradients. Their mean would be wrong, because the ranks have different numbers of trained tokens.
            sharded.set_gradient_divide_factor(1.0)
            sharded.set_force_sum_reduction_for_comms(True)
        self._loss.to_empty(device=self._device)
        self._parameters = dict(self._model.named_parameters())
        self._rows = {parameter: _own_rows(parameter) for parameter in self._parameters.values()}
        return self._loss

    def end_gradient(self, num_tokens: int) -> bool:
        is_done = super().end_gradient(num_tokens)
        if self._mixed.precision != self._plan.precision:  # the dtype of the gathered weights cannot change
            raise UserError("this model's values are too large for fp16; join with --precision fp32")
        return is_done

    def summed_loss(self, sequences: Tensor) -> float:
        with self._mixed.autocast():  # the gathered weights have this dtype
            loss = super().summed_loss(sequences)
        cast(FSDPModule, self._loss).reshard()  # otherwise the next pass would use this embedding, even if it is old
        return loss

    def _summed_gradients(self) -> list[Tensor]:
        for parameter, rows in self._rows.items():
            rows.grad = None if parameter.grad is None else _own_rows(parameter.grad)
        return [rows.grad for rows in self._rows.values() if rows.grad is not None]

    def clear_gradient(self) -> None:
        for parameter, rows in self._rows.items():
            parameter.grad = rows.grad = None

    def reset_optimizer(self) -> None:
        inner = self._plan.manifest.inner
        groups = parameter_groups(self._model, inner.optimizer, weight_decay=inner.weight_decay)
        self._optimizer = ShardedOptimizer(
            [group | {"params": [self._rows[parameter] for parameter in group["params"]]} for group in groups],
            shapes={rows: parameter.shape for parameter, rows in self._rows.items()},
            ranks=self._group,
            matrix_dtype=self._plan.precision.dtype,
            state_bits=self._plan.optimizations.state_bits,
        )

    def gather_optimizer(self) -> OptimizerState:
        return self._optimizer.gather_state()

    def scatter_optimizer(self, indices: Sequence[int], *, saved: OptimizerState | None = None) -> None:
        self._optimizer.scatter_state(indices, saved)

    def gather_weights(self, names: Sequence[str], *, into: Mapping[str, Tensor] | None = None) -> None:
        for name in names:
            parameter = self._parameters[name]
            whole = gather_rows(self._rows[parameter], len(parameter), target=0, group=self._group)
            if into is not None and whole is not None:
                into[name].copy_(whole)

    def scatter_weights(self, names: Sequence[str], *, weights: Mapping[str, Tensor] | None = None) -> None:
        for name in names:
            parameter = self._parameters[name]
            whole = None if weights is None else weights[name].detach()
            scatter_rows(self._rows[parameter], len(parameter), whole=whole, source=0, group=self._group)


def _own_rows(sharded: Tensor) -> Tensor:
    """This rank's rows of a tensor of FSDP2, which share its memory."""
    return cast(DTensor, sharded).to_local().detach()


class ShardedOptimizer(InnerOptimizer):
    """Takes the same steps as `InnerOptimizer`. All ranks must call its methods together.

    An `ElementwiseRule` runs on these rows unchanged, and so does `MatrixRule.to_directions`. But `MatrixRule.transform`
    needs whole matrices. Each rank gathers a different matrix, transforms it, and scatters the result.

    Args:
        groups: as for `InnerOptimizer`, with this rank's rows as parameters.
        shapes: the shape of the whole parameter for each of these.
    """

    def __init__(
        self,
        groups: Iterable[Group],
        *,
        shapes: Mapping[Tensor, torch.Size],
        ranks: dist.ProcessGroup,
        matrix_dtype: torch.dtype,
        state_bits: int,
    ) -> None:
        super().__init__(groups, matrix_dtype=matrix_dtype, state_bits=state_bits)
        self._shapes = shapes
        self._ranks = ranks

    def _changed(self, group: Group) -> list[Tensor]:
        return [*group["params"]]

    def _gradient_norm(self) -> Tensor:
        squares = super()._gradient_norm().square()
        dist.all_reduce(squares, group=self._ranks)
        return squares.sqrt()

    def _step_matrices(self, matrices: Sequence[Tensor], group: Group, values: Hyperparameters) -> None:
        num_ranks = self._ranks.size()
        matrices = sorted(matrices, key=self._shapes.__getitem__)  # so that all ranks have equal work
        for first in range(0, len(matrices), num_ranks):
            self._step_one_per_rank(matrices[first : first + num_ranks], group, values)

    def _step_one_per_rank(self, matrices: Sequence[Tensor], group: Group, values: Hyperparameters) -> None:
        updates = [self._directions([matrix], group, values)[0] for matrix in matrices]
        wholes = [
            gather_rows(update, self._shapes[matrix][0], target=rank, group=self._ranks)
            for rank, (matrix, update) in enumerate(zip(matrices, updates, strict=True))
        ]
        wholes = [None if whole is None else self._transform(whole[None], group)[0] for whole in wholes]
        for rank, (matrix, update, whole) in enumerate(zip(matrices, updates, wholes, strict=True)):
            shape = self._shapes[matrix]
            scatter_rows(update, shape[0], whole=whole, source=rank, group=self._ranks)
            self._add_updates([matrix], update[None], group, values, shape=shape)

    def gather_state(self) -> OptimizerState:
        """On rank 0, the state that a single process would have, in RAM. It has 32 bits, because the
        blocks of 8-bit values differ between the ranks."""
        parameters = self._parameters()
        found: OptimizerState = {}
        for index, state in sorted(self.state_dict()["state"].items()):
            rows = parameters[index]
            for key in self._keys(rows):
                whole: Tensor | None = state[key]
                if key != "step":
                    own = self._moments.read(state, key).view(rows.shape)
                    whole = gather_rows(own, self._shapes[rows][0], target=0, group=self._ranks)
                if whole is not None:
                    found.setdefault(index, {})[key] = whole.cpu()
        return found

    def scatter_state(self, indices: Sequence[int], saved: OptimizerState | None) -> None:
        """Restore the state of a single process. Only rank 0 has it as `saved`; the others know its keys."""
        parameters = self._parameters()
        in_fp32 = Moments(torch.device("cpu"), bits=32)
        for index in indices:
            rows = parameters[index]
            wholes = {} if saved is None else in_fp32.convert(saved[index])
            own = {}
            for key in self._keys(rows):
                if key == "step":
                    own[key] = wholes.get(key, torch.zeros(())).to(rows.device)
                    dist.broadcast(own[key], 0, group=self._ranks)
                else:
                    own[key] = torch.empty_like(rows)
                    scatter_rows(own[key], self._shapes[rows][0], whole=wholes.get(key), source=0, group=self._ranks)
            self.load_state_dict({"state": {index: own}})

    def _keys(self, rows: Tensor) -> tuple[str, ...]:
        group = next(group for group in self.param_groups if any(parameter is rows for parameter in group["params"]))
        return (*scalar_names(group), *group["rule"].moments)
