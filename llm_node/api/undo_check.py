"""Notices if the script's next step undoes the swarm's changes, as an optimizer with its own copy of the weights does.

It reads a sample of the weights before a change, after it, and after the next step. If the step has kept the change, the
third sample is nearer to the second than to the first. A change that is much smaller than a step proves nothing.
"""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from llm_node.api.errors import SwarmError

_NUM_VALUES = 8192
_MIN_VALUES_PER_TENSOR = 16
_MIN_CHANGED = 8
"""With fewer changed values, a step could undo them by chance."""
_NEAR = 0.5
"""A step has undone a change if its distance to the old weights is below this share of that to the new ones."""
_VERY_NEAR = 0.1
"""The first change replaces all weights. If it is undone this clearly, the peer must not send its weights even once."""
_MAX_UNDONE = 3
"""It is an error if this many corrections in a row are undone. An ordinary step may also go back, if a correction has overshot."""


class UndoCheck:
    """Watches the trained parameters of a model."""

    def __init__(self, model: nn.Module) -> None:
        self._parameters = [each for each in model.parameters() if each.requires_grad and each.numel()]
        self._before: Tensor | None = None
        self._after = torch.empty(0)
        self._num_undone = 0
        self._is_first = True

    @contextlib.contextmanager
    def changing(self) -> Iterator[None]:
        """The swarm changes weights inside this block."""
        if self._before is None:
            self._before = self._sample()
        yield
        self._after = self._sample()

    def after_step(self) -> None:
        """Raise SwarmError if the steps keep undoing the changes."""
        if self._before is None:
            return
        now = self._sample()
        if now.equal(self._after):  # the optimizer has skipped this step
            return
        is_changed = self._before != self._after
        from_before = float((now - self._before)[is_changed].norm())
        from_after = float((now - self._after)[is_changed].norm())
        self._before = None
        if int(is_changed.sum()) >= _MIN_CHANGED and from_before < _NEAR * from_after:
            self._num_undone += _MAX_UNDONE if self._is_first and from_before < _VERY_NEAR * from_after else 1
        elif from_after < _NEAR * from_before:
            self._num_undone = 0
        self._is_first = False
        if self._num_undone >= _MAX_UNDONE:
            raise SwarmError(
                "the script's step has undone the swarm's changes to the weights, as fp32 master weights outside the model "
                "do; give Swarm the module with the weights that the optimizer updates, or use torch.autocast instead"
            )

    def _sample(self) -> Tensor:
        num_values = max(_NUM_VALUES // max(len(self._parameters), 1), _MIN_VALUES_PER_TENSOR)
        parts = [each.detach().reshape(-1)[:: each.numel() // num_values + 1] for each in self._parameters]
        return torch.cat([part.to(parts[0].device, torch.float32) for part in parts]).cpu()
