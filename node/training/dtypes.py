"""Chooses the dtype of matrix products.

The fastest dtype differs between machines, so the candidates are timed on the machine itself.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from model.optim import fast_dtype

MEASURE_S, MEASURE_PASSES = 0.5, 20
"""A speed measurement takes two passes per dtype, and then goes on until one of these limits is reached."""


class FastestDtype:
    """Chooses the dtype of matrix products with which training is fastest.

    bfloat16 is much faster on some CPUs and GPUs, and much slower on others.

    Args:
        dtypes: the candidates, `fp32` or `bf16`.
    """

    def __init__(self, dtypes: Sequence[str]) -> None:
        self.seconds = dict.fromkeys(dtypes, math.inf)
        """The fastest pass so far with each dtype. Other programs can only delay a pass, so a measurement at a busy time is
        corrected by the next one at a quiet time."""

    @property
    def best(self) -> str:
        """The fastest dtype."""
        return min(self.seconds, key=self.seconds.__getitem__)

    def measure(self, compute: Callable[[str], Tensor]) -> None:
        """Time a few passes with each dtype in turn. `compute` runs one pass in the given dtype."""
        total_s = 0.0
        for number, name in enumerate(itertools.islice(itertools.cycle(self.seconds), MEASURE_PASSES)):
            if number >= 2 * len(self.seconds) and total_s >= MEASURE_S:
                break
            started_s = time.perf_counter()
            compute(name).cpu()  # waits until a GPU has finished
            total_s += (seconds := time.perf_counter() - started_s)
            self.seconds[name] = min(self.seconds[name], seconds)


def possible_dtypes(device: torch.device | str, wanted: str = "auto") -> list[str]:
    """The dtypes worth comparing on a device, or only the wanted one. The first is expected to be the fastest."""
    if wanted != "auto":
        return [wanted]
    return ["bf16", "fp32"] if fast_dtype(torch.device(device)) == torch.bfloat16 else ["fp32"]


def in_bfloat16(weights: Tensor, *, always: bool = False) -> torch.autocast:
    """Compute matrix products in bfloat16 inside a `with` block, if the weights have this type or `always` is set."""
    enabled = always or weights.dtype == torch.bfloat16
    return torch.autocast(weights.device.type, dtype=torch.bfloat16, enabled=enabled)
