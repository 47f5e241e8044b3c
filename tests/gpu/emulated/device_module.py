"""`torch.emulated`, which has the functions of `torch.cuda` and `torch.xpu`, and the same for `torch.accelerator`."""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import torch
from torch import Tensor

from tests.gpu.emulated.graphs import EmulatedGraph, Pool, TimedEvent
from tests.gpu.emulated.memory import Allocator
from tests.gpu.emulated.meter import Activity, Meter, Recorder
from tests.gpu.emulated.spec import KIND, GpuSpec

Device = torch.device | str | int | None
"""None stands for the current GPU."""

_ACCELERATOR_FUNCTIONS = {
    "current_device_index": "current_device",
    "device_index": "device",
    "empty_cache": "empty_cache",
    "get_memory_info": "mem_get_info",
    "max_memory_allocated": "max_memory_allocated",
    "memory_allocated": "memory_allocated",
    "memory_reserved": "memory_reserved",
    "reset_peak_memory_stats": "reset_peak_memory_stats",
    "set_device_index": "set_device",
    "synchronize": "synchronize",
}
"""The names in `torch.accelerator` and in the device module. Torch implements these functions in C++ for real GPUs."""


@dataclass(frozen=True)
class DeviceProperties:
    name: str
    total_memory: int
    is_integrated: bool
    driver_version: str


@dataclass(frozen=True)
class EmulatedEvent:
    """The number of launches before it, and the copies that its stream has queued since the previous event."""

    num_launches: int
    copies: list[Callable[[], None]]


@dataclass
class EmulatedStream:
    """Its work is done at once, except for copies that do not block. So code that forgets to wait for one gets wrong values.

    Attributes:
        num_awaited: on a real GPU, only this many launches would surely be done before the stream's next work.
    """

    meter: Meter
    num_awaited: int = 0
    copies: list[Callable[[], None]] = field(default_factory=list)

    def record_event(self) -> EmulatedEvent:
        event = EmulatedEvent(self.meter.num_launches, self.copies)
        self.copies = []
        return event

    def wait_event(self, event: EmulatedEvent) -> None:
        self.num_awaited = max(self.num_awaited, event.num_launches)
        while event.copies:
            event.copies.pop(0)()


class _Current(threading.local):
    number = 0
    stream: EmulatedStream | None = None


class DeviceModule:
    """The functions are documented in `torch.cuda`."""

    def __init__(self, spec: GpuSpec, allocator: Allocator, recorder: Recorder) -> None:
        self._specs = (spec, *spec.others)
        self._allocator = allocator
        self._recorder = recorder
        self._current = _Current()
        if spec.graphs != "missing":
            self.CUDAGraph = functools.partial(EmulatedGraph, spec, recorder)

    def serve_as_accelerator(self) -> None:
        """Let `torch.accelerator` use this module."""
        for name, own_name in _ACCELERATOR_FUNCTIONS.items():
            setattr(torch.accelerator, name, getattr(self, own_name))

    def queue_copy(
        self, copy: Callable[..., Tensor], source: Tensor, target: Tensor, non_blocking: bool = False
    ) -> Tensor:
        """Call `copy` now, or when it is awaited if it does not block and has a stream of its own."""
        if not (non_blocking and (stream := self._current.stream)):
            return copy(source, target, non_blocking)
        as_queued = EmulatedStream(stream.meter, stream.num_awaited)

        def run() -> None:
            with self.stream(as_queued):
                copy(source, target, non_blocking)

        stream.copies.append(run)
        return target

    def is_available(self) -> bool:
        return True

    def is_initialized(self) -> bool:
        return True

    def is_current_stream_capturing(self) -> bool:
        return self._recorder.graph is not None

    def device_count(self) -> int:
        return len(self._specs)

    def current_device(self) -> int:
        return self._current.number

    def set_device(self, device: Device) -> None:
        self._current.number = self._number(device)

    @contextlib.contextmanager
    def device(self, device: Device) -> Iterator[None]:
        before = self.current_device()
        self.set_device(device)
        try:
            yield
        finally:
            self.set_device(before)

    def Stream(self, device: Device = None) -> EmulatedStream:
        return EmulatedStream(self._recorder.meter)

    def Event(self, enable_timing: bool = False) -> TimedEvent:
        return TimedEvent(self._recorder)

    def graph_pool_handle(self) -> Pool:
        return Pool(self._allocator)

    def get_sync_debug_mode(self) -> int:
        return 0

    def set_sync_debug_mode(self, mode: int | str) -> None:
        """A wait during a capture is always an error here."""

    def current_stream(self, device: Device = None) -> EmulatedStream:
        """The default stream does its work after all launches so far."""
        return self._current.stream or EmulatedStream(self._recorder.meter, self._recorder.meter.num_launches)

    @contextlib.contextmanager
    def stream(self, stream: EmulatedStream) -> Iterator[None]:
        self._current.stream = stream
        try:
            yield
        finally:
            self._current.stream = None

    def get_device_properties(self, device: Device = None) -> DeviceProperties:
        spec = self._specs[self._number(device)]
        return DeviceProperties(spec.name, spec.memory_bytes, spec.is_integrated, spec.driver_version)

    def get_device_name(self, device: Device = None) -> str:
        return self.get_device_properties(device).name

    def is_bf16_supported(self, including_emulation: bool = True) -> bool:
        return including_emulation or self._specs[self.current_device()].has_bf16

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]

    def synchronize(self, device: Device = None) -> None:
        self._recorder.record(Activity("sync", "synchronize"))

    def empty_cache(self) -> None:
        self._allocator.empty_cache()

    def mem_get_info(self, device: Device = None) -> tuple[int, int]:
        total_bytes = self.get_device_properties(device).total_memory
        return total_bytes if self._number(device) else self._allocator.free_bytes, total_bytes

    def memory_allocated(self, device: Device = None) -> int:
        return self._meter(device).allocated_bytes

    def memory_reserved(self, device: Device = None) -> int:
        return self._meter(device).reserved_bytes

    def max_memory_allocated(self, device: Device = None) -> int:
        return self._meter(device).peak_bytes

    def reset_peak_memory_stats(self, device: Device = None) -> None:
        self._meter(device).peak_bytes = self.memory_allocated(device)

    def get_per_process_memory_fraction(self, device: Device = None) -> float:
        return 1.0 if self._number(device) else self._allocator.fraction

    def set_per_process_memory_fraction(self, fraction: float, device: Device = None) -> None:
        if not isinstance(fraction, float):
            raise TypeError("Invalid type for fraction argument, must be `float`")
        if not 0 <= fraction <= 1:
            raise ValueError(f"Invalid fraction value: {fraction}. Allowed range: 0~1")
        if not self._number(device):
            self._allocator.fraction = fraction

    def manual_seed_all(self, seed: int) -> None:
        """The GPU draws its random numbers from the CPU's generator."""

    def get_rng_state(self, device: Device = None) -> Tensor:
        return torch.get_rng_state()

    def set_rng_state(self, state: Tensor, device: Device = None) -> None:
        torch.set_rng_state(state)

    def _is_in_bad_fork(self) -> bool:
        return False

    def _meter(self, device: Device) -> Meter:
        return Meter() if self._number(device) else self._recorder.meter

    def _number(self, device: Device) -> int:
        if isinstance(device, str | torch.device):
            if torch.device(device).type != KIND:
                raise ValueError(f"Expected a {KIND} device, but got: {device}")
            device = torch.device(device).index
        number = self.current_device() if device is None else device
        if not 0 <= number < len(self._specs):
            raise RuntimeError(f"{KIND} error: invalid device ordinal")
        return number
