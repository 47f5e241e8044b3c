"""The inner optimizer on one rank's rows of each parameter.

AdamW treats each value separately, so it runs on these rows unchanged. So does Muon's momentum. But Muon orthogonalises
whole matrices. Each rank gathers a different matrix, orthogonalises it, and scatters the result.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch import distributed as dist

from model.optim import CLIP_NORM, InnerOptimizer, orthogonalised
from node.cluster.rows import gather_rows, scatter_rows

OptimizerState = dict[int, dict[str, Tensor]]


class ShardedOptimizer(InnerOptimizer):
    """Takes the same steps as `InnerOptimizer` with clipped gradients. All ranks must call its methods together.

    Args:
        groups: as for `InnerOptimizer`, with this rank's rows as parameters.
        shapes: the shape of the whole parameter for each of these.
        dtype: in which Muon orthogonalises.
    """

    def __init__(
        self,
        groups: Iterable[dict[str, Any]],
        *,
        shapes: Mapping[Tensor, torch.Size],
        ranks: dist.ProcessGroup,
        dtype: torch.dtype,
    ) -> None:
        super().__init__(groups)
        self._shapes = shapes
        self._ranks = ranks
        self._dtype = dtype

    @torch.no_grad()
    def step(self) -> None:
        self._clip()
        num_ranks = self._ranks.size()
        for group in self.param_groups:
            parameters = group["params"]
            if group["uses_muon"]:
                matrices = sorted(parameters, key=self._shapes.__getitem__)  # so that all ranks have equal work
                for first in range(0, len(matrices), num_ranks):
                    self._step_matrices(matrices[first : first + num_ranks], group)
            else:
                self._step_adamw(parameters, group)

    def _clip(self) -> None:
        parameters = self._parameters()
        squares = torch.nn.utils.get_total_norm([each.grad for each in parameters if each.grad is not None]).square()
        dist.all_reduce(squares, group=self._ranks)
        torch.nn.utils.clip_grads_with_norm_(parameters, CLIP_NORM, squares.sqrt())

    def _step_matrices(self, matrices: list[Tensor], group: dict[str, Any]) -> None:
        """Take Muon's step for at most one matrix per rank."""
        updates = [self._next_momentum(matrix, group) for matrix in matrices]
        wholes = [
            gather_rows(update, self._shapes[matrix][0], target=rank, group=self._ranks)
            for rank, (matrix, update) in enumerate(zip(matrices, updates, strict=True))
        ]
        wholes = [None if each is None else orthogonalised(each, dtype=self._dtype) for each in wholes]
        for rank, (matrix, update, whole) in enumerate(zip(matrices, updates, wholes, strict=True)):
            shape = self._shapes[matrix]
            scatter_rows(update, shape[0], whole=whole, source=rank, group=self._ranks)
            self._add_update(matrix, update, group, longest_side=max(shape))

    def gather_state(self) -> OptimizerState:
        """On rank 0, the `state_dict` that a single process would have, in main memory."""
        parameters = self._parameters()
        found: OptimizerState = {}
        for index, state in self.state_dict().items():
            num_rows = self._shapes[parameters[index]][0]
            for key, own in state.items():
                whole = gather_rows(own, num_rows, target=0, group=self._ranks) if own.ndim else own
                if whole is not None:
                    found.setdefault(index, {})[key] = whole.cpu()
        return found

    def scatter_state(self, keys: Mapping[int, list[str]], saved: OptimizerState | None) -> None:
        """Restore the `state_dict` of a single process. Only rank 0 has it as `saved`; the others know its `keys`."""
        parameters = self._parameters()
        for index, names in keys.items():
            rows = parameters[index]
            state = self.state[rows] = {}
            for key in names:
                whole = None if saved is None else saved[index][key]
                if key == "step":
                    state[key] = rows.new_zeros(()) if whole is None else whole.to(rows.device)
                    dist.broadcast(state[key], 0, group=self._ranks)
                else:
                    state[key] = torch.empty_like(rows)
                    scatter_rows(state[key], self._shapes[rows][0], whole=whole, source=0, group=self._ranks)
