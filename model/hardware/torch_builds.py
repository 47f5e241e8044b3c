"""Says why the installed build of torch cannot use a GPU or compile for it, and which build can.

uv chooses a build by the driver alone (crates/uv-torch, and its issue 14742), so it can choose a wrong one:

- `cu126` has kernels for compute capabilities 5.0 to 9.0. uv takes it for NVIDIA's drivers 525 to 579.
- `cu132` has kernels for 7.5 to 12.x, and needs driver 580.
- `rocm7.2` is the newest build for AMD that uv knows. uv takes it only if ROCm's tools are installed.
- `xpu` is taken for any Intel display, if uv finds neither of the others.

`cu126` and `rocm7.2` end with torch 2.14, which runs on Python 3.15 but compiles only up to 3.14. The sources are
`torch.compile`, `torch.cuda.PYTORCH_RELEASES_CODE_CC`, and the build matrix in pytorch/test-infra.
"""

import contextlib
import functools
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

import torch

from model.hardware.devices import Device, all_devices, has_own_memory

_NEWEST = "--python 3.15 --torch-backend auto"
_CUDA_12 = "--python 3.14 --torch-backend cu126"
_ROCM = "--python 3.14 --torch-backend rocm7.2"
_MIN_DRIVERS = {"12": 525, "13": 580}
"""By the major version of CUDA."""
_ROCM_TARGETS = {
    90000,
    90006,
    90008,
    90010,
    90402,
    90500,
    100300,
    110000,
    110001,
    110002,
    110500,
    110501,
    120000,
    120001,
}
"""The GPUs for which `rocm7.2` has kernels, as Linux numbers them: 110002 is gfx1102, and 90010 is gfx90a."""
_MIN_TRITON_CAPABILITY = 70
_SYS = Path("/sys")


class BuildProblem(NamedTuple):
    """What is wrong with the installation, and what to do."""

    cause: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.cause}, so {self.remedy}"


def missing_gpu_problem() -> BuildProblem | None:
    """Why torch does not list this machine's NVIDIA or AMD GPU. None if it does, if there is none, or if the user hides it."""
    is_hidden = any(os.environ.get(name) in ("", "-1") for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"))
    if is_hidden or torch.cuda.is_available():
        return None
    return _missing_nvidia_problem() or _missing_amd_problem()


def gpu_remedy(device: Device) -> str:
    """What to do about a device on which torch fails, with the cause if that is known."""
    problem = None
    if str(device).startswith("cuda"):
        problem = missing_gpu_problem() or _nvidia_kernel_problem(device) or _amd_kernel_problem(device)
    return str(problem or "update its driver, or install a torch build for this device")


def compile_problem(device: Device = "cuda") -> BuildProblem | None:
    """Why Triton or `torch.compile` cannot work for a GPU; None if no reason is known. This compiles nothing."""
    if (capability := _capability(device)) and capability < _MIN_TRITON_CAPABILITY:
        return BuildProblem(f"Triton does not support compute capability {capability / 10}", "use --no-compile")
    if torch.__version__ < "2.15" and sys.version_info >= (3, 15):
        options = _ROCM if torch.version.hip else _CUDA_12 if _cuda_major() == "12" else _NEWEST
        return BuildProblem("torch 2.14 cannot compile on Python 3.15", _reinstall(options))
    if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
        return BuildProblem("Triton needs a C compiler", "install gcc")
    if not Path(sysconfig.get_config_var("INCLUDEPY"), "Python.h").exists():
        package = f"python{sysconfig.get_python_version()}-dev"
        return BuildProblem("Triton needs Python.h", f"install Python's headers (the package {package})")
    return None


def compile_remedy(device: Device = "cuda") -> str:
    """What to do after compiling has failed, with the cause if that is known."""
    return str(compile_problem(device) or "use --no-compile to skip the attempt")


def may_be_slower_than_cpu(device: Device) -> bool:
    """Whether this is an integrated GPU other than Apple's. The build `xpu` also lists those that only suit a display."""
    return torch.device(device).type not in ("cpu", "mps") and not has_own_memory(device)


def _missing_nvidia_problem() -> BuildProblem | None:
    if not (shutil.which("nvidia-smi") or _has_nvidia_card()):
        return None
    if not (driver := int(_ask_nvidia("driver_version"))):
        remedy = "install driver 580 or newer and restart, or give this container the GPU"
        return BuildProblem("NVIDIA's GPU has no working driver", remedy)
    remedy = _nvidia_remedy(round(10 * _ask_nvidia("compute_cap")))
    if not torch.version.cuda:
        return BuildProblem("this build of torch does not support NVIDIA's GPUs", remedy)
    if driver < _MIN_DRIVERS.get(_cuda_major(), 0):
        return BuildProblem(f"NVIDIA's driver {driver} is too old for CUDA {torch.version.cuda}", remedy)
    return BuildProblem(
        "NVIDIA's driver is installed, but torch finds no GPU", "check CUDA_VISIBLE_DEVICES, or restart"
    )


def _missing_amd_problem() -> BuildProblem | None:
    """Other AMD GPUs, such as the displays of most Ryzen CPUs, are not reported, because no build would help."""
    properties = " ".join(map(_read, _SYS.glob("class/kfd/kfd/topology/nodes/*/properties")))
    if _ROCM_TARGETS.isdisjoint(map(int, re.findall(r"gfx_target_version (\d+)", properties))):
        return None
    if torch.version.hip:
        return BuildProblem(
            "torch cannot open AMD's GPU", "add your user to the groups render and video, and log in again"
        )
    return BuildProblem("this build of torch does not support AMD's GPUs", _reinstall(_ROCM))


def _nvidia_kernel_problem(device: Device) -> BuildProblem | None:
    """A kernel for sm_86 also runs on sm_89, but not on sm_90."""
    capability = _capability(device)
    built = [int(number) for number in re.findall(r"sm_(\d+)", " ".join(torch.cuda.get_arch_list()))]
    if not (capability and built) or any(capability // 10 * 10 <= number <= capability for number in built):
        return None
    cause = f"this build of torch has no kernels for compute capability {capability / 10}"
    return BuildProblem(cause, _nvidia_remedy(capability))


def _amd_kernel_problem(device: Device) -> BuildProblem | None:
    with contextlib.suppress(RuntimeError, AssertionError):
        if torch.version.hip:
            name = torch.cuda.get_device_properties(all_devices(str(device))[0]).gcnArchName.partition(":")[0]
            if name not in torch.cuda.get_arch_list():
                return BuildProblem(f"this build of torch has no kernels for {name}", "see AMD's own builds of torch")
    return None


def _nvidia_remedy(capability: int) -> str:
    """The driver and the build for a GPU. `capability` is 86 for 8.6, or 0 if the driver is too old to tell."""
    driver = _ask_nvidia("driver_version")
    if capability >= 130:
        return "look for a newer llm-node"
    if 0 < capability < 50:
        return "use a newer GPU"
    is_old_gpu = 0 < capability < 75
    options = _CUDA_12 if is_old_gpu else _NEWEST
    major = "12" if is_old_gpu else "13"
    if not driver or driver >= _MIN_DRIVERS[major]:
        return _reinstall(options)
    if driver >= _MIN_DRIVERS["12"] and capability < 100:
        return _reinstall(_CUDA_12)
    update = f"update NVIDIA's driver to 580{'' if is_old_gpu else ' or newer'}"  # later ones drop the old GPUs
    return update if _cuda_major() == major else f"{update}, and then {_reinstall(options)}"


def _reinstall(options: str) -> str:
    return f"run `uv tool install --reinstall {options} .` in llm-node's clone (docs/start/install.md)"


def _cuda_major() -> str:
    return (torch.version.cuda or "").partition(".")[0]


def _capability(device: Device) -> int:
    """The compute capability of an NVIDIA GPU that torch lists, as 86 for 8.6; otherwise 0."""
    with contextlib.suppress(RuntimeError, AssertionError):
        if torch.version.cuda and torch.cuda.is_available() and torch.device(device).type == "cuda":
            major, minor = torch.cuda.get_device_capability(all_devices(str(device))[0])
            return 10 * major + minor
    return 0


@functools.cache
def _ask_nvidia(field: str) -> float:
    """The highest value that nvidia-smi gives for a GPU, such as 570.86 for 570.86.10; 0 if it fails."""
    command = ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader"]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, check=True, timeout=10).stdout
    except OSError, subprocess.SubprocessError:
        return 0
    return max(map(float, re.findall(r"^\d+\.\d+", answer, re.MULTILINE)), default=0)


def _has_nvidia_card() -> bool:
    """Whether the PCI bus has a display controller of NVIDIA. This needs no driver."""
    cards = _SYS.glob("bus/pci/devices/*")
    return any(
        _read(card / "vendor").startswith("0x10de") and _read(card / "class").startswith("0x03") for card in cards
    )


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
