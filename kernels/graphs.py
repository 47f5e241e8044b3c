"""Captures GPU work as CUDA graphs and replays them, so that a step costs the CPU one launch instead of thousands.

A graph freezes every address and every Python number. So all that changes between two calls comes in one tensor from the host,
and the caller's key names everything else. model/training/recipe_trial.py checks that replayed steps equal eager ones.

All graphs share one pool of memory, which eager work cannot use. So they are all released before work that runs eagerly, and
before a capture that needs larger blocks than the pool has. None is released alone, because torch would then free a workspace
of cuBLAS that the others still use.
"""

import contextlib
import gc
import logging
import warnings
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from kernels.checks import CheckIsDue, first_line, has_run_out_of_memory

logger = logging.getLogger(__name__)

MAX_GRAPHS = 32
_MAX_FAILURES = 3
"""After this many captures without enough memory, all work runs eagerly. Another program may have caused a single one."""


def upload(values: Tensor, device: torch.device, *, into: Tensor | None = None) -> Tensor:
    """Copy a small tensor from the host to a device, without waiting for the work that the device has queued."""
    if device.type in ("cpu", "meta", "mps"):
        return values.to(device)
    return (torch.empty_like(values, device=device) if into is None else into).copy_(
        values.pin_memory(), non_blocking=True
    )


class _Captured(NamedTuple):
    graph: Any
    input: Tensor
    output: Tensor


class Graphs:
    """Runs functions on one device: as graphs if `is_on`, and else eagerly.

    Attributes:
        failure: why capturing was turned off; empty if it was not.
    """

    def __init__(self, device: torch.device, *, is_on: bool = False) -> None:
        self.is_on = is_on
        self.failure = ""
        self.num_replays = 0
        self._device = device
        self._warm: set[Hashable] = set()
        self._captured: dict[Hashable, _Captured] = {}
        self._pool: Any = None
        self._stream: Any = None
        self._max_size = 0
        self._num_failures = 0

    def run(
        self,
        function: Callable[[Tensor], Tensor],
        input: Tensor,
        *,
        kind: Hashable,
        shape: Hashable = (),
        size: int = 0,
    ) -> Tensor:
        """The result of `function` for a copy of `input` on the device. The function must not wait for the device.

        Args:
            kind: equal for calls that run the same code on the same tensors. The first of a kind runs eagerly, so that it
                can check kernels and allocate what lasts.
            shape: equal for the calls of a kind that one graph can replay.
            size: grows with the memory that the function needs.
        """
        key = kind, shape
        if self.is_on and kind in self._warm and key not in self._captured:
            self._try_capture(key, function, input, size=size)
        if (captured := self._captured.get(key)) is None:
            self.release()
            output = function(upload(input, self._device))
            self._warm.add(kind)
            return output
        upload(input, self._device, into=captured.input)
        captured.graph.replay()
        self.num_replays += 1
        return captured.output.clone()  # the next graph may overwrite it

    def release(self) -> None:
        """Delete all graphs, so that other work can use their memory."""
        if self._pool is not None:
            self._captured.clear()
            self._pool = None
            torch.get_device_module(self._device).empty_cache()

    def forget(self) -> None:
        """Call this when the code or the tensors of a kind have changed."""
        self.release()
        self._warm.clear()
        self._max_size = 0

    def _try_capture(self, key: Hashable, function: Callable[[Tensor], Tensor], input: Tensor, *, size: int) -> None:
        if size > self._max_size or len(self._captured) >= MAX_GRAPHS:
            self.release()
            self._max_size = size
        try:
            on_device = upload(input, self._device)
            with self._capturing() as graph:
                output = function(on_device)
            self._captured[key] = _Captured(graph, on_device, output)
        except CheckIsDue:
            pass  # the eager call runs it
        except Exception as error:  # a wrapped model can raise anything; the eager call raises it again if it is real
            self._num_failures += 1 if has_run_out_of_memory(error) else _MAX_FAILURES
            if self._num_failures >= _MAX_FAILURES:
                self.is_on = False
                self.failure = first_line(error)
                logger.info("steps run without graphs, because capturing one has failed (%s)", self.failure)

    @contextlib.contextmanager
    def _capturing(self) -> Iterator[Any]:
        """`torch.cuda.graph` would wait for the GPU. A wait inside it would spoil the allocator, so here it raises an error."""
        gpu = torch.get_device_module(self._device)
        self._pool = self._pool or gpu.graph_pool_handle()
        self._stream = self._stream or gpu.Stream(self._device)
        gpu.empty_cache()  # the allocator cannot do that during a capture
        graph = gpu.CUDAGraph()
        with contextlib.ExitStack() as stack:
            stack.enter_context(warnings.catch_warnings(action="ignore"))  # of the debug mode, and of an empty graph
            stack.enter_context(gpu.stream(self._stream))
            gc.disable()  # deleting an old graph would end the capture
            stack.callback(gc.enable)
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            stack.callback(graph.capture_end)
            stack.callback(gpu.set_sync_debug_mode, gpu.get_sync_debug_mode())
            gpu.set_sync_debug_mode("error")
            yield graph
