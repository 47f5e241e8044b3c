"""Compiles the layers of a wrapped model with `torch.compile`, for GPUs.

That fuses the short operations between the matmuls, as kernels/gpu does for our decoder. It takes a minute, so only a long run does
it, after its first steps (model/training/passes.py). All layers share one compiled function, for any number of tokens.

A function is compiled as one graph or not at all. So a failure comes before any of its code has run, and the plain function
can take over. A graph break would instead make training slower without a warning.
"""

import functools
import logging
import os
import warnings
from collections.abc import Callable
from typing import Any, cast

import torch

from kernels.checks import first_line
from model.hardware.torch_builds import compile_remedy
from protocol.errors import is_out_of_memory
from protocol.helpers.private_folders import use_private_compile_cache
from protocol.helpers.safe_text import escaped

logger = logging.getLogger(__name__)


_MAX_VERSIONS = 64
"""torch compiles a function again for each kind of layer and of batch."""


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
                    self.failure = first_line(error)
                    cause = escaped(self.failure)
                    logger.warning("compiling failed (%s), so training is slower; %s", cause, compile_remedy())
        return function(*arguments)


@functools.cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    use_private_compile_cache()  # again, because the folder may have been deleted since the command started
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")  # otherwise torch starts a process for each core
    from torch._dynamo import config as tracing  # takes seconds to load
    from torch._functorch import config as autograd

    compiled = torch.compile(function, fullgraph=True, dynamic=True)

    def run(*arguments: Any) -> Any:
        # By default the backward pass is compiled at its first use, where a failure could not be caught.
        with tracing.patch(recompile_limit=_MAX_VERSIONS), autograd.patch(force_non_lazy_backward_lowering=True):
            return compiled(*arguments)

    return run
