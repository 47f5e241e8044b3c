"""Private parts of torch, which have no complete type annotations."""

import functools
from collections.abc import Callable
from typing import Any, TypeVar

import torch

TORCH_C: Any = torch._C
ATEN: Any = torch.ops.aten

Function = TypeVar("Function", bound=Callable[..., Any])


@functools.cache
def operation_named(name: str) -> Any:
    """The operation with a name such as `aten::add.Tensor`."""
    namespace, _, rest = name.partition("::")
    packet, _, overload = rest.partition(".")
    return getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")


def never_compiled(function: Function) -> Function:
    """Hide a function, and all that it calls, from `torch.compile`. A real GPU's kernels are not Python code either.
    Unlike `torch.compiler.disable`, this does not import the compiler, which takes seconds."""
    frames = TORCH_C._dynamo.eval_frame
    skip = frames._FrameAction.SKIP
    frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
    return function
