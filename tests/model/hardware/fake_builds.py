"""A machine with a chosen build of torch, and a chosen NVIDIA GPU and driver."""

import functools
import os
from pathlib import Path

import pytest
import torch
from torch.torch_version import TorchVersion

from model.hardware import torch_builds
from tests.model.hardware.fake_gpus import FakeGpu, plug_in

_CUDA = {"cu126": "12.6", "cu132": "13.2"}
_MIN_DRIVERS = {"cu126": 525, "cu132": 580}
_KERNELS = {"cu126": (50, 60, 70, 75, 80, 86, 90), "cu132": (75, 80, 86, 90, 100, 120)}


def install(
    monkeypatch: pytest.MonkeyPatch, folder: Path, build: str, *, driver: int = 0, capability: tuple[int, int] = (0, 0)
) -> None:
    """Use the build that uv calls `build`. `folder` stands for /sys, and has nvidia-smi if there is a driver."""
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(folder))
    monkeypatch.setattr(torch_builds, "_SYS", folder)
    monkeypatch.setattr(torch_builds, "_ask_nvidia", functools.cache(torch_builds._ask_nvidia.__wrapped__))
    if driver:
        answer = f"echo {capability[0]}.{capability[1]}" if driver >= 510 else "exit 2"  # old ones lack this field
        script = f'#!/bin/sh\ncase "$1" in *driver_version) echo {driver}.86.10;; *compute_cap) {answer};; esac\n'
        (folder / "nvidia-smi").write_text(script)
        os.chmod(folder / "nvidia-smi", 0o700)
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.14.1" if build in ("cu126", "rocm7.2") else "2.16.0"))
    monkeypatch.setattr(torch.version, "cuda", _CUDA.get(build))
    monkeypatch.setattr(torch.version, "hip", "7.2" if build == "rocm7.2" else None)
    is_listed = build in _CUDA and driver >= _MIN_DRIVERS[build]
    monkeypatch.setattr(torch.cuda, "is_available", lambda: is_listed)
    if is_listed:
        plug_in(monkeypatch, FakeGpu())
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: capability)
        monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: [f"sm_{number}" for number in _KERNELS[build]])
