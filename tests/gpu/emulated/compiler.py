"""`torch.compile` on the emulated GPU.

It really traces the forward and the backward pass, so graph breaks, guards and recompilations are those of a real GPU.
But it generates no code and fuses nothing (the backend `aot_eager`), so it saves no launches.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch

from tests.gpu.emulated.kernels import spoiled
from tests.gpu.emulated.memory import is_on_gpu
from tests.gpu.emulated.spec import GpuSpec


def replace_default_backend(spec: GpuSpec) -> None:
    """Let `torch.compile` use this GPU's compiler instead of Inductor."""
    original: Any = torch.compile

    def gpu_backend(graph: torch.fx.GraphModule, inputs: Sequence[Any]) -> Callable[..., Any]:
        return _compile(spec, graph, inputs)

    @functools.wraps(original)
    def compile(*args: Any, **options: Any) -> Any:
        if options.get("backend") in (None, "inductor"):
            options |= {"backend": gpu_backend, "mode": None, "options": None}
        return original(*args, **options)

    torch.compile = compile


def _compile(spec: GpuSpec, graph: torch.fx.GraphModule, inputs: Sequence[Any]) -> Callable[..., Any]:
    behaviour = spec.compiler if any(map(is_on_gpu, inputs)) else "works"
    if behaviour == "fails":  # as with Inductor, the caller gets this error at the first call of the compiled function
        raise RuntimeError("Cannot find a working triton installation.")
    dynamo: Any = torch._dynamo
    compiled: Callable[..., Any] = dynamo.lookup_backend("aot_eager")(graph, inputs)
    if behaviour == "works":
        return compiled
    return lambda *args: [
        spoiled(each) if is_on_gpu(each) and each.is_floating_point() else each for each in compiled(*args)
    ]
