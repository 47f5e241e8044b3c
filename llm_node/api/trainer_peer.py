"""What the callbacks for transformers and Lightning have in common."""

from typing import Any

from torch import Tensor, nn

from llm_node.api.errors import RunEnded
from llm_node.api.host import Host
from llm_node.api.swarm import Optimizers, Swarm


class TrainerPeer:
    """A `Swarm` that is entered and left by a trainer's events instead of a `with` block."""

    def __init__(self, link: str | Host, **options: Any) -> None:
        self.swarm: Swarm | None = None
        self._link = link
        self._options = options
        self._can_step = False
        """Only between joining and the end of the run or of training."""

    def _join(self, model: nn.Module, optimizer: Optimizers) -> int:
        """Returns a seed that differs between peers, but not between ranks."""
        self.close()
        self.swarm = Swarm(self._link, model, optimizer, **self._options).__enter__()
        self._can_step = True
        return self.swarm.peer_seed

    def _step(self, samples: int, *, loss: float | Tensor | None = None) -> bool:
        """Returns whether this step has found that the run is over."""
        if self.swarm is None or not self._can_step:
            return False
        try:
            self.swarm.step(samples, loss=loss)
        except RunEnded:
            self._can_step = False
        return not self._can_step

    def _finish(self) -> None:
        """Like the normal end of the `with` block."""
        self._can_step = False
        if self.swarm is not None:
            self.swarm.__exit__(None, None, None)

    def close(self) -> None:
        """Leave the run without waiting for the other peers."""
        self._can_step = False
        if self.swarm is not None:
            self.swarm.close()
