"""Registers the emulated GPU with torch."""

import functools
import importlib
from typing import Any

import torch
from torch.fx.experimental import _config as symbolic_shapes_config
from torch.utils import backend_registration

from tests.gpu.emulated.attention import attention, varlen_attention
from tests.gpu.emulated.autocast import autocast_policies, run_with_autocast
from tests.gpu.emulated.compiler import replace_compiler
from tests.gpu.emulated.device_module import DeviceModule
from tests.gpu.emulated.kernels import ONLY_ON_GPUS
from tests.gpu.emulated.memory import Allocator
from tests.gpu.emulated.meter import Meter, Recorder
from tests.gpu.emulated.operations import Operations, converted
from tests.gpu.emulated.private import TORCH_C, operation_named
from tests.gpu.emulated.spec import KIND, GpuSpec

_BITSANDBYTES = (
    "quantize_blockwise",
    "dequantize_blockwise",
    "dequantize_blockwise.out",
    "quantize_4bit",
    "dequantize_4bit",
    "dequantize_4bit.out",
    "optimizer_update_8bit_blockwise",
)
_ONLY_ON_GPUS = (*ONLY_ON_GPUS, "mm.dtype", "mm.dtype_out", "bmm.dtype", "addmm.dtype", "addmm.dtype_out")
_LIBRARIES: dict[str, Any] = {}
"""Torch forgets the functions of a library when the library is deleted."""


def install(spec: GpuSpec, meter: Meter | None = None) -> Recorder:
    """Give this process an emulated GPU. Call this once, before any backward pass.

    This cannot be undone, so never call it in pytest's own process (see tests/gpu/scenarios.py).

    Returns:
        The GPU's counters and observers.
    """
    assert not _LIBRARIES, "this process already has an emulated GPU"
    recorder = Recorder(Meter() if meter is None else meter)
    allocator = Allocator(spec, recorder.meter)
    module = DeviceModule(spec, allocator, recorder)
    registration: Any = backend_registration
    registration._setup_privateuseone_for_python_backend(KIND, module)
    module.serve_as_accelerator()
    library: Any = torch.library.Library
    _LIBRARIES.update({name: library(name, "IMPL") for name in ("_", "aten", "bitsandbytes")})
    _register_operations(Operations(spec, allocator, recorder), module)
    for key in ("AutogradPrivateUse1", "PrivateUse1"):  # the second is for inference mode
        _LIBRARIES["aten"].impl("scaled_dot_product_attention", functools.partial(attention, spec), key)
    _register_autocast()
    replace_compiler(spec)
    vars(torch.cuda)["is_current_stream_capturing"] = module.is_current_stream_capturing  # `transformers` asks that
    if spec.has_flash_attention:
        vars(importlib.import_module("torch.nn.attention.varlen"))["varlen_attn"] = varlen_attention
        vars(importlib.import_module("kernels.attention"))["has_tensor_cores"] = lambda device: device.type == KIND
    symbolic_shapes_config.meta_nonzero_assume_all_nonzero = True  # without values, a mask selects all elements
    return recorder


def _register_operations(operations: Operations, module: DeviceModule) -> None:
    """The fallback alone is not enough: torch would split many operations that are a single launch on CUDA."""
    _LIBRARIES["_"].fallback(operations.run, "PrivateUse1")
    names = {*TORCH_C._dispatch_get_registrations_for_dispatch_key("CPU")}
    names |= {name for name in TORCH_C._dispatch_get_all_op_names() if name.startswith("aten::_foreach_")}
    is_composite = TORCH_C._dispatch_has_kernel_for_dispatch_key
    names = {
        name for name in names if name.startswith("aten::") and not is_composite(name, "CompositeImplicitAutograd")
    }
    names |= {f"aten::{name}" for name in _ONLY_ON_GPUS} | {f"bitsandbytes::{name}" for name in _BITSANDBYTES}
    for name in names:
        _LIBRARIES[name.partition("::")[0]].impl(name, functools.partial(operations.run_named, name), "PrivateUse1")
    _LIBRARIES["aten"].impl("_copy_from", functools.partial(module.queue_copy, operations.copy), "PrivateUse1")
    _LIBRARIES["aten"].impl("_copy_from", torch.library.fallthrough_kernel, "Conjugate")  # torch would recurse forever
    _LIBRARIES["aten"].impl("_to_copy", converted, "PrivateUse1")
    _LIBRARIES["aten"].impl("_pin_memory", lambda tensor, device=None: tensor.clone(), "CPU")


def _register_autocast() -> None:
    _LIBRARIES["_"].fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name, policy in autocast_policies():
        with_autocast = functools.partial(run_with_autocast, operation_named(name), policy)
        _LIBRARIES["aten"].impl(name, with_autocast, "AutocastPrivateUse1")
