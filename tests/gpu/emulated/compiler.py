"""`torch.compile` on the emulated GPU. It compiles nothing, but it can fail or be wrong. tests/cuda has the real compiler."""

from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map

from tests.gpu.emulated.kernels import spoiled
from tests.gpu.emulated.memory import is_on_gpu
from tests.gpu.emulated.spec import GpuSpec


def replace_compiler(spec: GpuSpec) -> None:
    """Let `torch.compile` behave as `spec.compiler` says, for functions that get a tensor on the GPU."""

    def compile(function: Callable[..., Any], **options: Any) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            behaviour = spec.compiler if any(map(is_on_gpu, tree_leaves(args))) else "works"
            if behaviour == "fails":  # as with Inductor, the error comes at the first call
                raise RuntimeError("Cannot find a working triton installation.")
            result = function(*args, **kwargs)
            return tree_map(lambda leaf: spoiled(leaf) if behaviour == "wrong" and is_on_gpu(leaf) else leaf, result)

        return run

    vars(torch)["compile"] = compile
