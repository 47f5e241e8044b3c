"""Under DDP, all ranks together are one peer. Rank 0 has the peer process, and passes its changes on to the others."""

from datetime import timedelta
from typing import Any

from torch import distributed as dist
from torch import nn

from llm_node.api.weights import ModelWeights

_FOREVER = timedelta(days=3650)


class Ranks:
    """The processes of torch.distributed's default group, or this process alone. All must call the constructor."""

    def __init__(self, model: nn.Module) -> None:
        is_distributed = dist.is_available() and dist.is_initialized()
        self.size = dist.get_world_size() if is_distributed else 1
        self.is_first = self.size == 1 or dist.get_rank() == 0
        self._model = model
        self._weights: ModelWeights | None = None
        # With gloo and without a time limit, because the others also wait for rank 0 during a pause.
        self._group = dist.new_group(backend="gloo", timeout=_FOREVER) if self.size > 1 else None

    def share(self, value: Any) -> Any:
        """The value of rank 0."""
        values = [value]
        if self._group is not None:
            dist.broadcast_object_list(values, 0, group=self._group)
        return values[0]

    def share_weights(self, changed: range, layout: list[tuple[str, list[int]]]) -> None:
        """Give this range of the weights of rank 0 to all others. Only rank 0 needs to know the `layout`."""
        if self._group is None or not changed:
            return
        self._weights = self._weights or ModelWeights(self._model, self.share(layout))
        for tensor in self._weights.tensors_in(changed.start, changed.stop):
            dist.broadcast(tensor.detach(), 0)
