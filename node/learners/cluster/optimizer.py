"""The inner optimizer on one rank's rows of each parameter.

AdamW treats each value separately, so it runs on these rows unchanged. So does Muon's momentum. But Muon orthogonalises
whole matrices. Each rank gathers a different matrix, orthogonalises it, and scatters the result.
"""

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor
from torch import distributed as dist

from model.training.moments import MEAN, MEAN_SQUARE, MOMENTUM, Moments
from model.training.muon import orthogonalised
from model.training.optimizer import CLIP_NORM, Group, InnerOptimizer
from node.learners.cluster.rank_model import OptimizerState
from node.learners.cluster.rows import gather_rows, scatter_rows


class ShardedOptimizer(InnerOptimizer):
    """Takes the same steps as `InnerOptimizer` with clipped gradients. All ranks must call its methods together.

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
        muon_dtype: torch.dtype,
        state_bits: int,
    ) -> None:
        super().__init__(groups, muon_dtype=muon_dtype, state_bits=state_bits)
        self._shapes = shapes
        self._ranks = ranks

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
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

    def _step_matrices(self, matrices: list[Tensor], group: Group) -> None:
        """Take Muon's step for at most one matrix per rank."""
        updates = [self._next_momenta([matrix], group)[0] for matrix in matrices]
        wholes = [
            gather_rows(update, self._shapes[matrix][0], target=rank, group=self._ranks)
            for rank, (matrix, update) in enumerate(zip(matrices, updates, strict=True))
        ]
        wholes = [None if each is None else orthogonalised(each[None], dtype=self.muon_dtype)[0] for each in wholes]
        for rank, (matrix, update, whole) in enumerate(zip(matrices, updates, wholes, strict=True)):
            shape = self._shapes[matrix]
            scatter_rows(update, shape[0], whole=whole, source=rank, group=self._ranks)
            self._add_updates([matrix], update[None], group, longest_side=max(shape))

    def gather_state(self) -> OptimizerState:
        """On rank 0, the state that a single process would have, in main memory. It has 32 bits, because the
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
            wholes = {} if saved is None else in_fp32.converted(saved[index])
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
        uses_muon = any(each is rows for group in self.param_groups if group["uses_muon"] for each in group["params"])
        return (MOMENTUM,) if uses_muon else ("step", MEAN, MEAN_SQUARE)
