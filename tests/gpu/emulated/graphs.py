"""Graphs and events on the emulated GPU.

As in CUDA, a capture changes no values, and a replay repeats the same operations on the same memory with the same Python
numbers. So code that freezes a batch or a rate gives wrong results here too. A wait during a capture is an error.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from tests.gpu.emulated.memory import Allocator
from tests.gpu.emulated.meter import Activity, Recorder
from tests.gpu.emulated.private import TORCH_C
from tests.gpu.emulated.spec import GpuSpec

_LAUNCH_MS = 0.001


class Pool:
    """Holds as much memory as the largest of its graphs has needed."""

    def __init__(self, allocator: Allocator) -> None:
        self._allocator = allocator
        self._size_bytes = 0

    def hold(self, size_bytes: int) -> None:
        self._allocator.free(self._size_bytes)
        self._size_bytes = 0
        self._allocator.allocate(size_bytes)
        self._size_bytes = size_bytes

    def lend(self) -> int:
        """Give the memory to a capture, and return its size."""
        size_bytes = self._size_bytes
        self.hold(0)
        return size_bytes

    def __del__(self) -> None:
        self._allocator.free(self._size_bytes)


class EmulatedGraph:
    """`torch.cuda.CUDAGraph`."""

    def __init__(self, spec: GpuSpec, recorder: Recorder) -> None:
        self._spec = spec
        self._recorder = recorder
        self._launches: list[tuple[Callable[[], Any], Any]] = []
        self._overwritten: list[tuple[Tensor, Tensor]] = []

    def capture_begin(self, pool: Pool, capture_error_mode: str) -> None:
        meter = self._recorder.meter
        self._pool = pool
        self._lent_bytes = pool.lend()
        self._peak_bytes, meter.peak_bytes = meter.peak_bytes, meter.allocated_bytes
        self._recorder.graph = self

    def add(self, compute: Callable[[], Any], written: list[Tensor]) -> Any:
        """Capture an operation on host tensors. It is computed, because later ones need its shapes, and undone at the end."""
        self._overwritten += [(tensor, tensor.clone()) for tensor in written]
        self._launches.append((compute, result := compute()))
        return result

    def capture_end(self) -> None:
        meter = self._recorder.meter
        self._recorder.graph = None
        for tensor, values in reversed(self._overwritten):
            if tensor.shape == values.shape:  # otherwise it was an empty `out`
                tensor.data.copy_(values)
        self._overwritten.clear()
        needed_bytes = meter.peak_bytes - meter.allocated_bytes
        meter.peak_bytes = max(meter.peak_bytes, self._peak_bytes)
        self._pool.hold(max(needed_bytes, self._lent_bytes))

    def replay(self) -> None:
        with torch.no_grad(), TORCH_C._DisableAutocast():
            for compute, result in self._launches[: None if self._spec.graphs == "work" else len(self._launches) // 2]:
                _copy(result, compute())
        self._recorder.record(Activity("launch", "graph"))


def _copy(target: Any, values: Any) -> None:
    if isinstance(target, list | tuple):
        for own, new in zip(target, values, strict=True):
            _copy(own, new)
    elif isinstance(target, Tensor) and target is not values:
        target.data.copy_(values)


class TimedEvent:
    """`torch.cuda.Event`. Waiting for it counts as a sync only if the GPU then has nothing left to do."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._num_launches = 0

    def record(self, stream: object) -> None:
        self._num_launches = self._recorder.meter.num_launches

    def synchronize(self) -> None:
        if self._num_launches == self._recorder.meter.num_launches:
            self._recorder.record(Activity("sync", "event"))

    def elapsed_time(self, end: TimedEvent) -> float:
        return _LAUNCH_MS * (end._num_launches - self._num_launches)
