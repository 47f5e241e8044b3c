"""Every fast path is tried on the user's own device before its first use. This module runs those checks and remembers them.

A check that a GPU has passed is stored, for that GPU, its driver, the libraries and our source. A failure is not stored,
because installing something else may cure it. So each process tries again, and warns once.
"""

import contextlib
import functools
import hashlib
import importlib.metadata
import logging
from collections.abc import Callable, Hashable
from pathlib import Path

import torch

logger = logging.getLogger(__name__)

_PACKAGES = "torch", "triton", "bitsandbytes", "transformers", "fla-core", "causal-conv1d", "mamba-ssm"
_SOURCES = "kernels", "model/architectures", "model/training"
_NO_MEMORY = "out of memory", "DefaultCPUAllocator", "ALLOC_FAILED", "OUT_OF_DEVICE_MEMORY", "Invalid buffer size"

_problems: dict[tuple[torch.device, Hashable], str] = {}
_stores: dict[torch.device, Path] = {}


class CheckIsDue(BaseException):
    """Ends the capture of a graph, because a check must wait for the device. Nothing may take it for a failed kernel."""


def has_graphs(device: torch.device) -> bool:
    """Whether torch can capture graphs on this kind of device."""
    return hasattr(torch.get_device_module(device), "CUDAGraph")


def is_capturing(device: torch.device) -> bool:
    """Whether this thread's work on a device now goes into a graph."""
    gpu = torch.get_device_module(device)
    return has_graphs(device) and gpu.is_initialized() and gpu.is_current_stream_capturing()


def store_results(device: torch.device, *, folder: Path, hardware: str) -> None:
    """From now on, keep this device's passed checks below a private `folder`. `hardware` names the GPU and its driver."""
    _stores[device] = folder / _digest(hardware + _software())


def ignore_stored_results(device: torch.device) -> None:
    """Run each check on this device again."""
    _stores.pop(device, None)


def find_problem(name: Hashable, device: torch.device, check: Callable[[], str], *, consequence: str = "") -> str:
    """Why a fast path must not be used on this device; empty if it may. An error is raised only if memory runs out.

    Args:
        name: identifies the fast path, with all settings that could change the result. Its `repr` is stored.
        check: tries it, and returns a problem or an empty text. Any error counts as a problem.
        consequence: the warning for a problem, in which `{problem}` stands for it; empty for none.
    """
    if (device, name) not in _problems:
        marker = _stores[device] / _digest(repr(name)) if device in _stores else None
        problem = "" if marker and marker.exists() else _run(check, device)
        if marker and not problem:
            with contextlib.suppress(OSError):  # then the next process checks again
                marker.parent.mkdir(parents=True, exist_ok=True)
                marker.write_text(repr(name))
        if problem and consequence and problem not in failed_checks(device).values():  # one cause can fail many checks
            logger.warning("%s", consequence.replace("{problem}", problem))
        _problems[device, name] = problem
    return _problems[device, name]


def failed_checks(device: torch.device) -> dict[Hashable, str]:
    """The problems that this process has found on a device, by the name of their check."""
    return {name: problem for (own, name), problem in _problems.items() if own == device and problem}


def has_run_out_of_memory(error: Exception) -> bool:
    """Whether torch, a driver or a library has found no memory."""
    return type(error).__name__.endswith("MemoryError") or any(text in str(error) for text in _NO_MEMORY)


def first_line(error: Exception) -> str:
    """The cause of an error in one line. The text of torch's compiler would begin with the name of its backend."""
    cause = getattr(error, "inner_exception", None) or error.__cause__ or error
    return str(cause).strip().partition("\n")[0] or type(cause).__name__


def _run(check: Callable[[], str], device: torch.device) -> str:
    if is_capturing(device):
        raise CheckIsDue
    try:
        return check()
    except Exception as error:  # drivers, compilers and the kernels of other packages raise many kinds
        if has_run_out_of_memory(error):
            raise
        return first_line(error)


@functools.cache
def _software() -> str:
    versions = [found.version for name in _PACKAGES for found in importlib.metadata.distributions(name=name)]
    files = sorted(file for folder in _SOURCES for file in (Path(__file__).parents[1] / folder).rglob("*.py"))
    return " ".join([torch.__version__, *versions, *(file.read_text() for file in files)])


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
