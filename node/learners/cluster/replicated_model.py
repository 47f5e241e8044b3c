"""A whole copy of the model on each rank, for models that fit on one device.

The ranks exchange nothing but the gradient, once per step, and then all take the same step. With sharding they would
exchange the weights twice and the gradient once in every micro-batch, which is slow between consumer GPUs.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch import distributed as dist

from model.architectures.layers.loss import HeadLoss
from model.data.planning import Batch
from model.training.flat_parameters import FlatParameters
from model.training.optimizer import build_optimizer
from node.learners.cluster.rank_model import OptimizerState, RankModel


class ReplicatedModel(RankModel):
    """This rank's copy of the model and of its optimizer."""

    def _allocate(self) -> Callable[[Batch, HeadLoss], Tensor]:
        self._model.to_empty(device=self._device)
        self._gradient = FlatParameters(self._model).new_gradient()
        return self._model.summed_loss

    def _summed_gradients(self) -> list[Tensor]:
        dist.all_reduce(self._gradient, group=self._group)
        return [self._gradient]

    def clear_gradient(self) -> None:
        self._gradient.zero_()

    def reset_optimizer(self) -> None:
        plan = self._plan
        self._optimizer = build_optimizer(
            self._model,
            plan.manifest.inner.optimizer,
            weight_decay=plan.manifest.inner.weight_decay,
            matrix_dtype=plan.precision.dtype,
            state_bits=plan.optimizations.state_bits,
            graphs=self._graphs,
        )

    def gather_optimizer(self) -> OptimizerState:
        return dict(self._optimizer.state_dict()["state"])

    def scatter_optimizer(self, indices: Sequence[int], *, saved: OptimizerState | None = None) -> None:
        for index in indices:
            state: list[Any] = [saved and {key: value.to("cpu", copy=True) for key, value in saved[index].items()}]
            dist.broadcast_object_list(state, 0, group=self._group)
            self._optimizer.load_state_dict({"state": {index: state[0]}})

    def gather_weights(self, names: Sequence[str], *, into: Mapping[str, Tensor] | None = None) -> None:
        if into is not None:
            for name in names:
                into[name].copy_(self._model.get_parameter(name).detach())

    def scatter_weights(self, names: Sequence[str], *, weights: Mapping[str, Tensor] | None = None) -> None:
        for name in names:
            own = self._model.get_parameter(name).detach()
            if weights is not None:
                own.copy_(weights[name].detach())
            dist.broadcast(own, 0, group=self._group)
