"""The memory of the emulated GPU. Each storage on the GPU has a storage in RAM behind it, its "host" storage."""

import contextlib
import threading
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from tests.gpu.emulated.meter import Meter
from tests.gpu.emulated.private import ATEN, TORCH_C
from tests.gpu.emulated.spec import KIND, GpuSpec

_BLOCK_BYTES = 512
"""CUDA's allocator rounds each size up to a multiple of this."""
_CPU_KEY = TORCH_C.DispatchKeySet(TORCH_C.DispatchKey.CPU)


class Allocator:
    """Like torch's caching allocator, it keeps freed memory until `empty_cache` is called.

    Attributes:
        fraction: the fraction of the GPU's memory that this process may use.
    """

    def __init__(self, spec: GpuSpec, meter: Meter) -> None:
        self._spec = spec
        self._meter = meter
        self._lock = threading.RLock()  # the garbage collector can call `free` at any time
        self.fraction = 1.0

    @property
    def free_bytes(self) -> int:
        """The memory that no process has reserved."""
        return max(0, self._spec.memory_bytes - self._meter.foreign_bytes - self._meter.reserved_bytes)

    def allocate(self, size_bytes: int) -> None:
        meter = self._meter
        with self._lock:
            limit_bytes = min(self._spec.memory_bytes - meter.foreign_bytes, self.fraction * self._spec.memory_bytes)
            if size_bytes and meter.allocated_bytes + size_bytes > limit_bytes:
                self.empty_cache()
                raise torch.OutOfMemoryError(f"{KIND} out of memory. Tried to allocate {size_bytes} bytes.")
            meter.allocated_bytes += size_bytes
            meter.reserved_bytes = max(meter.reserved_bytes, meter.allocated_bytes)
            meter.peak_bytes = max(meter.peak_bytes, meter.allocated_bytes)

    def free(self, size_bytes: int) -> None:
        with self._lock:
            self._meter.allocated_bytes -= size_bytes

    def empty_cache(self) -> None:
        with self._lock:
            self._meter.reserved_bytes = self._meter.allocated_bytes

    def on_gpu(self, host: Tensor, inputs: Iterable[Tensor], *, into: Tensor | None = None) -> Tensor:
        """The inverse of `host_of`.

        Args:
            inputs: tensors on the GPU. If `host` is a view of one of them, the result shares its storage.
            into: the tensor to change, instead of creating one.
        """
        if host.dtype == torch.float64 and not self._spec.has_float64:
            raise TypeError(f"Cannot convert a {KIND} Tensor to float64 dtype, as the device doesn't support float64.")
        base = next((operand for operand in inputs if _has_host_storage(operand, host.untyped_storage())), None)
        storage = self._new_storage(host.untyped_storage()) if base is None else base.untyped_storage()
        tensor = _empty_tensor(host.dtype, base=base) if into is None else into
        layout = host.storage_offset(), host.shape, host.stride()
        ATEN.set_.source_Storage_storage_offset.redispatch(_CPU_KEY, tensor, storage, *layout)
        return tensor

    def _new_storage(self, host: Any) -> Any:
        # The address is invalid, so that C code cannot read the memory, as with a real GPU.
        storage = TORCH_C._construct_storage_from_data_pointer(host._cdata << 16, torch.device(KIND, 0), host.nbytes())
        storage.allocation = _Allocation(self, host)
        return storage


class _Allocation:
    """Lives as long as the storage on the GPU of which it is an attribute."""

    def __init__(self, allocator: Allocator, host: torch.UntypedStorage) -> None:
        self.host = host
        self._allocator = allocator
        self._size_bytes = 0  # `__del__` is also called if allocating fails
        size_bytes = -(-host.nbytes() // _BLOCK_BYTES) * _BLOCK_BYTES
        allocator.allocate(size_bytes)
        self._size_bytes = size_bytes

    def __del__(self) -> None:
        self._allocator.free(self._size_bytes)


def _has_host_storage(tensor: Any, host: torch.UntypedStorage) -> bool:
    storage = tensor.untyped_storage()
    return storage.allocation.host is host and bool(storage.nbytes() == host.nbytes())


def _empty_tensor(dtype: torch.dtype, *, base: Tensor | None) -> Tensor:
    """A view of a normal tensor must be a normal tensor, also in inference mode."""
    is_normal_view = torch.is_inference_mode_enabled() and base is not None and not base.is_inference()
    with torch.inference_mode(False) if is_normal_view else contextlib.nullcontext():
        tensor: Tensor = TORCH_C._acc.create_empty_tensor((0,), dtype)
    return tensor


def is_on_gpu(value: object) -> bool:
    """Whether the value is a tensor on the emulated GPU."""
    return isinstance(value, Tensor) and value.device.type == KIND


def host_of(tensor: Tensor) -> Tensor:
    """A CPU tensor that shares the memory of a tensor on the GPU. If the GPU has no values, it is a meta tensor."""
    storage: Any = tensor.untyped_storage()
    host = storage.allocation.host
    empty = torch.empty(0, dtype=tensor.dtype, device=host.device)
    view = empty.set_(host, tensor.storage_offset(), tensor.shape, tensor.stride())
    return view.conj() if tensor.is_conj() else view
