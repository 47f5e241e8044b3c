"""GPUs that answer torch's questions about their names and memory. They compute nothing."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import torch

GIB = 1 << 30


@dataclass
class FakeGpu:
    """One GPU. `taken_bytes` are used by other programs."""

    name: str = "large"
    total_memory: int = 80 * GIB
    taken_bytes: int = 0
    has_bf16: bool = True
    fraction: float = 1.0
    is_integrated: bool = False


class FakeGpus:
    """Stands for a module such as `torch.cuda`."""

    def __init__(self, gpus: tuple[FakeGpu, ...]) -> None:
        self._gpus = gpus
        self._current = 0
        self.num_releases = 0

    def get_device_properties(self, device: torch.device | str) -> FakeGpu:
        index = torch.device(device).index
        return self._gpus[self._current if index is None else index]

    def mem_get_info(self, device: torch.device) -> tuple[int, int]:
        gpu = self.get_device_properties(device)
        if gpu.taken_bytes >= gpu.total_memory:
            raise RuntimeError("CUDA error: out of memory")
        return gpu.total_memory - gpu.taken_bytes, gpu.total_memory

    def memory_reserved(self, device: torch.device) -> int:
        return 0

    memory_allocated = memory_reserved

    def set_device(self, device: torch.device | str) -> None:
        self._current = torch.device(device).index or 0

    @contextlib.contextmanager
    def device(self, device: torch.device) -> Iterator[None]:
        before = self._current
        self.set_device(device)
        yield
        self._current = before

    def is_bf16_supported(self, including_emulation: bool) -> bool:
        return self._gpus[self._current].has_bf16

    def set_per_process_memory_fraction(self, fraction: float, device: torch.device) -> None:
        self.get_device_properties(device).fraction = fraction

    def empty_cache(self) -> None:
        self.num_releases += 1


def plug_in(monkeypatch: pytest.MonkeyPatch, *gpus: FakeGpu, kind: str = "cuda") -> FakeGpus:
    """Let this machine have these GPUs."""
    module = FakeGpus(gpus)
    monkeypatch.setattr(torch, "get_device_module", lambda device: module)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: torch.device(kind))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: len(gpus))
    monkeypatch.setattr(torch, "set_float32_matmul_precision", lambda precision: None)
    monkeypatch.setattr("node.peer.options.has_fused_attention", lambda device, dtype: True)
    monkeypatch.setattr("platform.release", lambda: "6.8.0-generic")
    return module


def refuse_tensors(monkeypatch: pytest.MonkeyPatch) -> list[torch.device]:
    """Let every copy to a GPU run out of memory; returns a list to which the GPU of each attempt is added."""
    attempts: list[torch.device] = []
    real_to, real_zeros, real_empty = torch.Tensor.to, torch.zeros, torch.empty

    def refuse(device: object) -> None:
        if isinstance(device, torch.device) and device.type == "cuda":
            attempts.append(device)
            raise torch.OutOfMemoryError("CUDA out of memory")

    def to(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        refuse(next(iter(args), None))
        return real_to(tensor, *args, **kwargs)

    def empty(*args: Any, **kwargs: Any) -> torch.Tensor:
        refuse(kwargs.get("device"))
        return real_empty(*args, **kwargs)

    def zeros(*args: Any, **kwargs: Any) -> torch.Tensor:
        if str(kwargs.get("device")).startswith("cuda"):
            raise RuntimeError("CUDA error: out of memory")
        return real_zeros(*args, **kwargs)

    monkeypatch.setattr(torch.Tensor, "to", to)
    monkeypatch.setattr(torch, "zeros", zeros)
    monkeypatch.setattr(torch, "empty", empty)
    return attempts
