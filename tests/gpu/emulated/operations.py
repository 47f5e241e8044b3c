"""Runs torch's operations on the emulated GPU: checks the devices of the arguments as CUDA does, and computes on the CPU."""

import functools
import re
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from tests.gpu.emulated.kernels import kernel_for
from tests.gpu.emulated.memory import Allocator, host_of, is_on_gpu
from tests.gpu.emulated.meter import Activity, Recorder
from tests.gpu.emulated.private import ATEN, TORCH_C, operation_named
from tests.gpu.emulated.spec import KIND, GpuSpec

_SYNCS = re.compile(r"_local_scalar_dense|equal|nonzero|masked_select|_?unique.*|bincount|repeat_interleave")
"""The CPU must wait for the result of these operations, or for its size."""
_NO_LAUNCH = re.compile(r"empty.*|as_strided|view.*|_reshape_alias|unfold|resize_|set_|is_set_to|_local_scalar_dense")
_INDEXING = ("index", "index_put_", "_index_put_impl_")
"""The indices of these operations may be on the CPU."""
_FEW_ELEMENTS = 4096


class Operations:
    """The functions that torch's dispatcher calls for tensors on the GPU."""

    def __init__(self, spec: GpuSpec, allocator: Allocator, recorder: Recorder) -> None:
        self._spec = spec
        self._allocator = allocator
        self._recorder = recorder

    def run_named(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Like `run`, for an operation that may not exist yet when this function is registered."""
        return self.run(operation_named(name), *args, **kwargs)

    def run(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run an operation as one launch."""
        name = operation._opname
        arguments = _HostArguments(operation, args, kwargs, device="cpu" if self._spec.has_values else "meta")
        kernel = operation.overloadpacket if arguments.has_number_for_tensor else kernel_for(operation, self._spec)
        compute = functools.partial(kernel, *arguments.args, **arguments.kwargs)
        with TORCH_C._DisableAutocast():
            is_captured = self._recorder.graph is not None and not _NO_LAUNCH.fullmatch(name)
            written = [host for _, host in arguments.written]
            if is_captured and name == "quantize_blockwise":
                raise RuntimeError("bitsandbytes launches this kernel on the default stream, so a graph would lack it")
            host_result = self._recorder.graph.add(compute, written) if is_captured else compute()
        for tensor, host in arguments.written:
            if (tensor.shape, tensor.stride()) != (host.shape, host.stride()):  # it was resized
                self._allocator.on_gpu(host, arguments.tensors.values(), into=tensor)
        result = _map(functools.partial(self._on_gpu, inputs=arguments.tensors), host_result)
        if arguments.has_boolean_index or _SYNCS.fullmatch(name):
            self._recorder.record(Activity("sync", name))
        if not _NO_LAUNCH.fullmatch(name):
            self._recorder.record(Activity("launch", name, [*args, *kwargs.values()], result))
        return result

    def _on_gpu(self, value: Any, inputs: dict[int, Tensor]) -> Any:
        if not isinstance(value, Tensor):
            return value
        return inputs[id(value)] if id(value) in inputs else self._allocator.on_gpu(value, inputs.values())

    def copy(self, source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
        """Copy within the GPU, to it, or from it."""
        if is_on_gpu(source) and is_on_gpu(target):
            self._recorder.record(Activity("launch", "copy_", [source], target))
        else:
            self._recorder.record(Activity("to_device" if is_on_gpu(target) else "to_host", "copy_", [source], target))
            if not non_blocking:
                self._recorder.record(Activity("sync", f"copy to {target.device.type}"))
        if self._spec.has_values:
            host_target, host_source = (host_of(tensor) if is_on_gpu(tensor) else tensor for tensor in (target, source))
            copy = functools.partial(host_target.data.copy_, host_source.detach())
            if self._recorder.graph is None:
                copy()
            else:
                self._recorder.graph.add(copy, [host_target])
        elif not is_on_gpu(target) and target.numel() <= _FEW_ELEMENTS:  # filling a large one would use RAM
            target.data.fill_(1)
        return target


def converted(tensor: Tensor, **options: Any) -> Tensor:
    """`Tensor.to`. For a copy to the CPU that does not block, torch would need pinned memory, which only C++ can provide."""
    if options.get("non_blocking") and options.get("device") == torch.device("cpu"):
        return torch.empty_like(tensor, dtype=options.get("dtype"), device="cpu").copy_(tensor, non_blocking=True)
    result: Tensor = ATEN._to_copy.default._op_dk(TORCH_C.DispatchKey.CompositeExplicitAutograd, tensor, **options)
    return result


class _HostArguments:
    """The arguments of an operation, with the host tensors in place of those on the GPU.

    Attributes:
        tensors: the tensors on the GPU, by the `id` of their host tensors.
        written: the tensors that the operation changes, each with its host tensor.
        has_number_for_tensor: whether the dispatcher has turned a tensor into a number, as it does for `bits & 1`.

    Raises:
        RuntimeError: an argument is on the CPU, and CUDA does not allow that.
    """

    def __init__(self, operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, device: str) -> None:
        self._operation = operation
        self._device = torch.device(device)
        self.tensors: dict[int, Tensor] = {}
        self.written: list[tuple[Tensor, Tensor]] = []
        self.has_number_for_tensor = False
        self.has_boolean_index = False
        parameters = _parameters(operation)
        given = zip(parameters.values(), args, strict=False)
        self.args = [_map(functools.partial(self._host, parameter), value) for parameter, value in given]
        self.kwargs = {key: _map(functools.partial(self._host, parameters[key]), kwargs[key]) for key in kwargs}

    def _host(self, parameter: Any, value: Any) -> Any:
        if isinstance(value, torch.Generator):
            raise RuntimeError(f"Expected a '{KIND}' device type for generator but found '{value.device.type}'")
        if isinstance(value, torch.device):
            return self._device
        if not isinstance(value, Tensor):
            self.has_number_for_tensor |= isinstance(value, int | float) and parameter.type.kind() == "TensorType"
            return value
        is_index = self._operation._opname in _INDEXING and parameter.name == "indices"
        self.has_boolean_index |= is_index and value.dtype == torch.bool
        if is_on_gpu(value):
            host = host_of(value)
            self.tensors[id(host)] = value
            if parameter.is_write:
                self.written.append((value, host))
            return host
        if parameter.is_write or (value.ndim and not is_index):
            found = f"{KIND}:0 and {value.device} in {self._operation}"
            raise RuntimeError(f"Expected all tensors to be on the same device, but found {found}")
        return value


@functools.cache
def _parameters(operation: Any) -> dict[str, Any]:
    return {parameter.name: parameter for parameter in operation._schema.arguments}


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)([_map(function, item) for item in value])
    return function(value)
