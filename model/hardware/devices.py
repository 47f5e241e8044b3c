"""The devices on which this process can compute, and what each of them can do.

Only this package knows the kinds of GPUs by name: `cuda` (NVIDIA, and AMD with ROCm), `xpu` (Intel) and `mps` (Apple).
All other code asks the functions here. Except for `mps`, torch has the same functions for each kind.
"""

import contextlib
import ctypes
import functools
import math
import platform
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from kernels.checks import store_results
from model.hardware.cgroups import control_groups
from model.hardware.kept_weights import KEPT_WEIGHTS
from model.hardware.wsl import is_wsl
from protocol.errors import is_out_of_memory
from protocol.helpers.private_folders import private_cache

Device = torch.device | str

TYPICAL_GPU = "cuda"
"""For estimates about a GPU that this machine need not have."""
_MATMUL_INSTRUCTIONS = "avx2", "avx_vnni", "avx512_vnni", "avx512_bf16", "amx_int8", "amx_bf16", "neon", "i8mm", "bf16"
_FRACTION_WITHOUT_SPILLING = 0.95
"""Libraries such as cuBLAS allocate some memory that torch does not count."""
_FUSED_ATTENTION = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.OVERRIDEABLE]


def best_device() -> str:
    """The GPUs of this machine, or else its CPU."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return "cpu" if accelerator is None else accelerator.type


def all_gpus() -> list[torch.device]:
    """All GPUs of this machine. This uses none of their memory."""
    kind = best_device()
    return [] if kind == "cpu" else [torch.device(kind, number) for number in range(torch.accelerator.device_count())]


def all_devices(name: str) -> list[torch.device]:
    """The devices that a name stands for: `cuda:1` for one GPU, and `cuda` for the GPU with the most memory and all
    others of the same model. A slower GPU would delay every step."""
    device = torch.device(name)
    if is_cpu(device):
        return [device]
    gpus = all_gpus()
    if ":" in name or len(gpus) < 2:
        return [torch.device(device.type, device.index or 0)]
    largest = max(gpus, key=lambda gpu: (has_own_memory(gpu), total_bytes(gpu)))
    return [gpu for gpu in gpus if gpu_model(gpu) == gpu_model(largest)]


def is_cpu(device: Device) -> bool:
    """Whether the device is the CPU."""
    return torch.device(device).type == "cpu"


def gpu_model(device: Device) -> str:
    """The product name of a GPU, such as "NVIDIA GeForce RTX 4090"."""
    if _is_apple(device):
        return "Apple GPU"
    return str(torch.get_device_module(device).get_device_properties(device).name)


def gpu_software() -> list[str]:
    """The versions of the GPU libraries for which torch was built."""
    versions = {"CUDA": torch.version.cuda, "ROCm": torch.version.hip, "oneAPI": torch.version.xpu}
    return [f"{name} {version}" for name, version in versions.items() if version]


def cpu_description() -> str:
    """The CPU's model, and those of its instructions that matter for matmuls."""
    found: Mapping[str, object] = torch.cpu.get_capabilities()
    instructions = [name for name in _MATMUL_INSTRUCTIONS if found.get(name)]
    return f"{found.get('cpu_name') or 'unknown CPU'} with {', '.join(instructions) or 'no known vector instructions'}"


def total_bytes(device: Device) -> int:
    """All memory of a GPU that has its own."""
    return int(torch.get_device_module(device).get_device_properties(device).total_memory)


def free_on(device: torch.device | str, host_bytes: int) -> int:
    """Free memory of the device if it has its own, else as much of `host_bytes` as it may use. Kept weights count as
    free, because a model either uses or releases them."""
    if is_cpu(device):
        return host_bytes
    unused_bytes = min(free_gpu_bytes(device), math.inf if has_own_memory(device) else host_bytes)
    return int(unused_bytes) + KEPT_WEIGHTS.size_bytes(device)


def free_gpu_bytes(device: Device) -> float:
    """How much more memory torch may allocate on a GPU, including what it has freed but keeps. A GPU that uses RAM
    may get less than this."""
    if _is_apple(device):
        return max(0, torch.mps.recommended_max_memory() - torch.mps.current_allocated_memory())
    if not has_own_memory(device):
        return math.inf
    return max(0, allowed_gpu_bytes(device) - int(torch.get_device_module(device).memory_allocated(device)))


def allowed_gpu_bytes(device: Device) -> int:
    """The memory of a GPU that other programs leave to torch."""
    module = torch.get_device_module(device)
    try:
        left_bytes = module.mem_get_info(device)[0] + module.memory_reserved(device)
    except RuntimeError as error:
        if is_out_of_memory(error):  # there is not even room for the driver's context
            return 0
        left_bytes = total_bytes(device)  # some of Intel's drivers cannot tell
    return int(left_bytes * (_FRACTION_WITHOUT_SPILLING if _driver_spills() else 1))


def _driver_spills() -> bool:
    """Under WSL, a full GPU silently goes on in RAM, many times slower (microsoft/WSL #11050)."""
    return is_wsl()


def has_own_memory(device: Device) -> bool:
    """Whether the device has its own memory. CPUs and integrated GPUs use RAM."""
    if is_cpu(device) or _is_apple(device):
        return False
    if torch.device(device).type != best_device():  # TYPICAL_GPU
        return True
    properties = torch.get_device_module(device).get_device_properties(device)
    return not any(getattr(properties, name, False) for name in ("is_integrated", "is_integrated_gpu"))


def has_bf16(device: Device) -> bool:
    """Whether a GPU computes in bfloat16 without emulation."""
    if _is_apple(device):
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    module = torch.get_device_module(device)
    with module.device(device):  # torch answers for the current GPU
        return bool(module.is_bf16_supported(including_emulation=False))


def has_fused_attention(device: Device, dtype: torch.dtype) -> bool:
    """Whether torch has an attention kernel for this device that keeps no attention weights for the backward pass.
    Some AMD GPUs have none. This tries it out."""
    if is_cpu(device):
        return True
    if _is_apple(device):  # its kernel is only for inference
        return False
    try:
        with warnings.catch_warnings(action="ignore"), sdpa_kernel(_FUSED_ATTENTION):
            queries = torch.zeros(1, 4, 64, 64, dtype=dtype, device=device, requires_grad=True)
            shares_keys = dtype == torch.bfloat16  # as in model/architectures/layers/attention.py
            keys = queries[:, :2] if shares_keys else queries
            F.scaled_dot_product_attention(queries, keys, keys, is_causal=True, enable_gqa=shares_keys)
    except (RuntimeError, AssertionError) as error:
        return is_out_of_memory(error)  # then we cannot tell, but most GPUs have one
    return True


def can_form_cluster(device: Device) -> bool:
    """Whether torch.distributed can connect devices of this kind."""
    return not _is_apple(device)


def select_device(device: torch.device) -> None:
    """Make this the current GPU of the calling thread, because torch chooses some of its kernels for that one.

    If the driver would spill into RAM, torch is limited to the memory that is free now, and raises an error instead.
    """
    if is_cpu(device) or _is_apple(device):
        return
    torch.get_device_module(device).set_device(device)
    torch.set_float32_matmul_precision("high")  # many times faster, and precise enough for gradients
    torch.backends.cuda.enable_cudnn_sdp(False)  # see kernels/attention.py
    if driver := _driver_version(device):
        hardware = f"{torch.get_device_module(device).get_device_properties(device)} {driver}"
        store_results(device, folder=Path(private_cache(), "checks"), hardware=hardware)
    if _driver_spills():
        limit_gpu_memory(device)


@functools.cache
def _driver_version(device: torch.device) -> str:
    """Empty if it is unknown. Then no check of the device is stored."""
    if device.type != "cuda":
        return str(getattr(torch.get_device_module(device).get_device_properties(device), "driver_version", ""))
    if torch.version.hip:
        return platform.release()  # AMD's driver is a part of Linux
    version = ctypes.create_string_buffer(80)
    with contextlib.suppress(OSError, AttributeError):
        library = ctypes.CDLL("libnvidia-ml.so.1")
        library.nvmlInit_v2()
        library.nvmlSystemGetDriverVersion(version, len(version))
    return version.value.decode()


def record_event(device: torch.device) -> Any:
    """An event after the work that a GPU has queued so far. None for devices on which we simply wait."""
    if is_cpu(device) or _is_apple(device):
        return None
    module = torch.get_device_module(device)
    event = module.Event(enable_timing=True)
    event.record(module.current_stream(device))
    return event


def limit_gpu_memory(device: torch.device, *, leave_bytes: float = 0) -> None:
    """Limit torch to the memory that is free now, minus `leave_bytes`. Otherwise its cache may grow until the GPU is full."""
    if has_own_memory(device) and hasattr(module := torch.get_device_module(device), "set_per_process_memory_fraction"):
        fraction = (allowed_gpu_bytes(device) - leave_bytes) / total_bytes(device)
        module.set_per_process_memory_fraction(min(max(fraction, 0.0), 1.0), device)


def synchronize(device: Device) -> None:
    """Wait until a GPU has finished its work."""
    if not is_cpu(device):
        torch.get_device_module(device).synchronize(*([] if _is_apple(device) else [device]))


def empty_cache(device: Device) -> None:
    """Give back the memory of a GPU that torch keeps for later use."""
    if not is_cpu(device):
        torch.get_device_module(device).empty_cache()


def _is_apple(device: Device) -> bool:
    return torch.device(device).type == "mps"


def num_cores(filesystem: Path = Path("/")) -> int:
    """The number of cores with which torch can compute at the same time. Torch itself ignores the limits of containers,
    and its threads would then wait for each other most of the time."""
    cores = [float(torch.get_num_threads())]
    for group in control_groups(filesystem, "cpu"):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # cgroup v2 and v1
            with contextlib.suppress(OSError):
                quota, period = " ".join((group / name).read_text() for name in names).split()
                cores += [int(quota) / int(period)] if quota.isdigit() else []  # else there is no limit
    return max(1, math.ceil(min(cores)))
