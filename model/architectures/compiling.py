"""Compiles the layers and the loss of a model with `torch.compile`, for GPUs.

Without it, a GPU spends about half of a step on short operations between the matmuls. All layers share one
compiled function, so the time for compiling does not grow with their number. CPUs gain little, so they do not compile.

A function is compiled as one graph or not at all. So a failure comes before any of its code has run, and the plain function
can take over. A graph break would instead make training slower without a warning.
"""

import functools
import logging
import os
import shutil
import sysconfig
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import torch

from protocol.errors import is_out_of_memory, one_line
from protocol.helpers.private_folders import use_private_compile_cache

logger = logging.getLogger(__name__)


_MAX_VERSIONS = 64
"""torch compiles a function again for each precision, with and without gradients, and for a few batch sizes."""


class LayerCompiler:
    """Calls functions, compiled or plain. If a function cannot be compiled, the plain one is used from then on.
    Only the first failure gets a warning.

    Attributes:
        is_on: whether to compile.
        failure: why compiling has first failed; empty if it has not.
    """

    def __init__(self) -> None:
        self.is_on = False
        self.failure = ""
        self._failed: set[Callable[..., Any]] = set()

    def call[T, *Arguments](self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """`function(*arguments)`. The function must be defined at the top level of a module or class."""
        if self.is_on and function not in self._failed:
            try:
                with warnings.catch_warnings(action="ignore"):  # torch's advice is for programmers
                    return cast(T, _compiled(function)(*arguments))
            except Exception as error:  # the compiler raises many kinds; other errors are raised again below
                if is_out_of_memory(error):
                    raise
                self._failed.add(function)
                if not self.failure:
                    # torch's own text begins with the name of its backend.
                    self.failure = one_line(getattr(error, "inner_exception", None) or error)
                    logger.warning("compiling failed (%s), so training is slower; %s", self.failure, _remedy())
        return function(*arguments)


def _remedy() -> str:
    """Triton needs a C compiler and Python's headers. They are named only if they are missing."""
    if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
        return "install gcc, or use --no-compile"
    if not Path(sysconfig.get_config_var("INCLUDEPY"), "Python.h").exists():
        return f"install Python's headers (the package python{sysconfig.get_python_version()}-dev), or use --no-compile"
    return "use --no-compile to skip the attempt"


@functools.cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    use_private_compile_cache()  # again, because the folder may have been deleted since the command started
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")  # otherwise torch starts a process for each core
    from torch._dynamo import config as tracing  # takes seconds to load
    from torch._functorch import config as autograd

    compiled = torch.compile(function, fullgraph=True)

    def run(*arguments: Any) -> Any:
        # By default the backward pass is compiled at its first use, where a failure could not be caught.
        with tracing.patch(recompile_limit=_MAX_VERSIONS), autograd.patch(force_non_lazy_backward_lowering=True):
            return compiled(*arguments)

    return run
