"""Compiles the layers and the loss of a model with `torch.compile`, for GPUs.

Without it, a GPU spends about half of a step on short operations between the matrix products. All layers share one
compiled function, so the time for compiling does not grow with their number. CPUs gain little, so they do not compile.
"""

from __future__ import annotations

import functools
import logging
import os
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, TypeVarTuple, cast

import torch

from protocol.errors import is_out_of_memory, one_line

logger = logging.getLogger(__name__)

Arguments = TypeVarTuple("Arguments")
T = TypeVar("T")

_MAX_VERSIONS = 64
"""torch compiles a function again for each precision, with and without gradients, and for a few batch sizes."""


class LayerCompiler:
    """Calls functions, compiled or plain. If compiling fails, it logs one warning and uses the plain functions.

    Attributes:
        is_on: whether to compile.
        failure: why compiling has failed; empty if it has not.
    """

    def __init__(self) -> None:
        self.is_on = False
        self.failure = ""

    def call(self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """`function(*arguments)`. The function must be defined at the top level of a module or class."""
        if self.is_on and not self.failure:
            try:
                with warnings.catch_warnings(action="ignore"):  # torch's advice is for programmers
                    return cast(T, _compiled(function)(*arguments))
            except Exception as error:  # the compiler raises many kinds; other errors are raised again below
                if is_out_of_memory(error):
                    raise
                # torch's own text begins with the name of its backend.
                self.failure = one_line(getattr(error, "inner_exception", None) or error)
                logger.warning(
                    "compiling failed (%s), so training is slower; install gcc and Python's headers, or use --no-compile",
                    self.failure,
                )
        return function(*arguments)


@functools.cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")  # otherwise torch starts a process for each core
    from torch._dynamo import config as tracing  # takes seconds to load
    from torch._functorch import config as autograd

    compiled = torch.compile(function)

    def run(*arguments: Any) -> Any:
        # By default the backward pass is compiled at its first use, where a failure could not be caught.
        with tracing.patch(recompile_limit=_MAX_VERSIONS), autograd.patch(force_non_lazy_backward_lowering=True):
            return compiled(*arguments)

    return run
