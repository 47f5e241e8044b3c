"""Prints the error of each Triton kernel as JSON. Triton's interpreter must be turned on before the kernels are imported.

The interpreter has no bf16, and cannot run the PTX of the 4-bit kernels.
"""

import json
import sys
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from kernels import int8, operation
from kernels.adamw import adamw
from kernels.cross_entropy import cross_entropy
from kernels.grouped_matmul import grouped_matmul
from kernels.norm import add_rms_norm
from kernels.rotary import split_heads
from kernels.swiglu import swiglu, swiglu_backward

_NUM_TOKENS = 5


def _half(*shape: int) -> Tensor:
    return torch.zeros(shape, dtype=torch.float16)


def _trained(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.zeros(shape, dtype=dtype, requires_grad=True)


def _calls() -> dict[str, tuple[Any, ...]]:
    """An operation and its arguments. Only their dtypes and widths matter, and most widths are no powers of two."""
    half = torch.float16
    tables = torch.zeros(2, 1, 1, 24).unbind()
    heads = _trained(1, 7, 24, dtype=half)
    return {
        "frozen norm": (add_rms_norm, _trained(1, 72), None, torch.zeros(72), 1e-5, half),
        "trained norm of a sum": (add_rms_norm, _trained(1, 72), _trained(1, 72, dtype=half), _trained(72), 1e-5, half),
        "rotation": (split_heads, heads, *tables, None, None, 1e-5, 2),
        "rotation with trained norms": (split_heads, heads, *tables, _trained(24), _trained(24), 1e-5, 2),
        "rotation with frozen norms": (split_heads, heads, *tables, torch.zeros(24), torch.zeros(24), 1e-5, 1),
        "SwiGLU": (swiglu, _half(1, 2 * 100)),
        "gradient of SwiGLU": (swiglu_backward, _half(1, 2 * 100), _half(1, 100)),
        "cross entropy": (cross_entropy, _half(1, 40_001), None, 0.0),
        "capped cross entropy": (cross_entropy, _half(1, 1001), None, 3.0),
        "AdamW": (adamw, torch.zeros(1), 1e-8),
        "quantizing": (int8.rotate_and_quantize, _half(1, 192)),
        "int8 matmul": (int8.scaled_matmul, _half(1, 192), None, None, None, None, half),
        "int8 matmul with an addend": (int8.scaled_matmul, _half(1, 96), None, None, None, _half(1), half),
        "experts": (grouped_matmul, _half(1), None, _half(1), None, False),
        "transposed experts": (grouped_matmul, _half(1), None, _half(1), None, True),
    }


def main() -> None:
    errors = {}
    with (
        mock.patch.object(operation, "EXAMPLE_TOKENS", _NUM_TOKENS),
        mock.patch.object(int8, "EXAMPLE_TOKENS", _NUM_TOKENS),
        mock.patch.object(torch.cuda, "get_device_capability", return_value=(8, 9)),
    ):
        for name, (called, *arguments) in _calls().items():
            (version,) = (version for version in called.versions if version.name == "Triton")
            errors[name] = called.error(version, called.example(*arguments), torch.device("cpu"))
    json.dump(errors, sys.stdout)


if __name__ == "__main__":
    main()
