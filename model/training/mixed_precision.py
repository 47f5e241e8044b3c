"""Runs the passes of a model in a peer's precision, with loss scaling for fp16 (arXiv 1710.03740).

Small gradients would be zero in fp16, so the loss is multiplied by a scale, and the gradient is divided by it. If the
gradient overflows, the scale is lowered and the pass is repeated. `torch.amp.GradScaler` would skip the step instead,
but a step can take minutes here. So in fp16 alone, each step waits for the GPU once.
A stage keeps no scale, since other peers could spoil it (node/pipeline/passes/worker.py).
"""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from model.architectures.layers.precision import Precision

logger = logging.getLogger(__name__)

FIRST_SCALE, MIN_SCALE = 2.0**6, 2.0**-8
"""The loss scales multiply the loss summed over tokens, not its mean, so they suit steps of any size."""
GROW_AFTER = 500
"""The scale is doubled after this many gradients without an overflow, up to FIRST_SCALE."""


class MixedPrecision:
    """The dtype and the loss scale of the passes on one device.

    Attributes:
        precision: changes from fp16 to fp32 if the model's values are too large for any scale.
        loss_scale: multiply the summed loss by this before the backward pass; 1 except in fp16.
    """

    def __init__(self, device: torch.device, precision: Precision) -> None:
        self._device = device
        self.precision = precision
        self.loss_scale = FIRST_SCALE if precision.dtype == torch.float16 else 1.0
        self._num_good = 0

    def autocast(self) -> torch.autocast:
        """Run the forward pass inside this block. It holds for one thread."""
        return self.precision.autocast(self._device)

    def without_overflow(self, compute: Callable[[], Sequence[Tensor]]) -> Sequence[Tensor]:
        """The results of `compute()`. If they overflow in fp16, they are computed again in fp32."""
        results = compute()
        precision = self.precision
        if precision.dtype != torch.float16 or _are_finite(results):
            return results
        del results
        self.precision = replace(precision, dtype=torch.float32)
        try:
            return compute()
        finally:
            self.precision = precision

    def must_repeat(self, gradients: Sequence[Tensor]) -> bool:
        """Whether the gradients have overflowed, and must be computed again. This may change `loss_scale`."""
        if self.precision.dtype != torch.float16:
            return False
        if _are_finite(gradients):
            self._num_good += 1
            if self._num_good % GROW_AFTER == 0:
                self.loss_scale = min(2 * self.loss_scale, FIRST_SCALE)
            return False
        self._num_good = 0
        self.loss_scale /= 4
        if self.loss_scale < MIN_SCALE:
            logger.warning("this model's values are too large for fp16, so this peer goes on in fp32")
            self.precision = replace(self.precision, dtype=torch.float32)
            self.loss_scale = 1.0
        return True


def _are_finite(tensors: Sequence[Tensor]) -> bool:
    return math.isfinite(float(torch.nn.utils.get_total_norm(tensors)))
