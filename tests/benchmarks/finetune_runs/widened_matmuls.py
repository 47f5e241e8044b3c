"""Runs `llm-node` with emulated bf16 matmuls: `python -m tests.benchmarks.finetune_runs.widened_matmuls`.

On a CPU without bf16 instructions, torch multiplies bf16 up to 200 times more slowly than fp32. So each such matmul
is computed in fp32 here, and its result is rounded once, as the instructions do. All tensors keep their dtypes.
"""

import functools
from collections.abc import Callable

import torch
from torch import Tensor

from llm_node.__main__ import main


def _widened(matmul: Callable[..., Tensor], *tensors: Tensor, **factors: float) -> Tensor:
    """Only the variants without `out` are replaced, so this does not call itself."""
    dtype = tensors[0].dtype
    operands = [tensor.float() if tensor.dtype == torch.bfloat16 else tensor for tensor in tensors]
    return matmul(*operands, **factors, out=operands[0].new_empty(0)).to(dtype)


if __name__ == "__main__":
    library = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
    for name in ("mm", "addmm", "bmm", "baddbmm"):
        library.impl(name, functools.partial(_widened, getattr(torch, name)), "CPU")  # type: ignore[no-untyped-call]
    main()
