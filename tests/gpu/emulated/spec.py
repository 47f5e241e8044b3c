"""The properties of an emulated GPU."""

from dataclasses import dataclass
from typing import Literal

KIND = "emulated"
"""The device type, like `cuda`."""


@dataclass(frozen=True, kw_only=True)
class GpuSpec:
    """An emulated GPU.

    Attributes:
        is_integrated: whether the GPU reports that it uses RAM.
        has_bf16: without it, matmuls and attention in bf16 raise an error, as on a T4.
        has_float64: without it, creating such a tensor raises an error, as on Apple's GPUs.
        has_fused_attention: without it, attention keeps its weights for the backward pass, as on some AMD GPUs.
        has_flash_attention: whether `varlen_attn` works, and so whether conversations need no mask.
        has_values: without them nothing is computed or stored, so that large models can be counted. Numbers that are
            read from the GPU are then 1 or True.
        wrong_in: matmuls in this dtype have wrong results.
        compiler: what `torch.compile` does (compiler.py).
        graphs: `wrong` ones skip half of their operations (graphs.py).
        driver_version: only with one are the results of checks stored.
        others: the GPUs with the numbers 1 and up. They only report their name, memory and support for bf16. All
            tensors are on GPU 0.
    """

    name: str = "Emulated"
    memory_bytes: int = 8 << 30
    is_integrated: bool = False
    has_bf16: bool = True
    has_float64: bool = True
    has_fused_attention: bool = True
    has_flash_attention: bool = False
    has_values: bool = True
    wrong_in: Literal["int8", "bf16", "fp16", "fp32"] | None = None
    compiler: Literal["works", "fails", "wrong"] = "works"
    graphs: Literal["work", "wrong", "missing"] = "work"
    driver_version: str = ""
    others: tuple[GpuSpec, ...] = ()
