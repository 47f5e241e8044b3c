"""Builds stub.c, and gives a process a GPU whose kernels do nothing. This module must not import torch."""

import ctypes
import os
import re
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

_PACKAGES = Path(sysconfig.get_path("platlib"))
_HEADERS = _PACKAGES / "nvidia/cu13/include"
_MORE_HEADERS = _PACKAGES / "triton/backends/nvidia/include"
"""NVIDIA's packages for torch lack the folder `crt`."""
_LIBRARY = "libcuda.so.1"
"""The name of the driver. torch and Triton open it by this name, and then get the stub."""
_TARGET = re.compile(r"\.target sm_(\d+)")
_FUNCTION = re.compile(r"\bcu(?:da|blas)?[A-Z]\w+")


@dataclass(frozen=True, kw_only=True)
class Card:
    """A model of GPU.

    Attributes:
        architecture: 89 for sm_89.
        free_gib: what the driver and a desktop leave.
    """

    architecture: int
    num_multiprocessors: int
    total_gib: int
    free_gib: float

    def __str__(self) -> str:
        return f"sm_{self.architecture}"


T4 = Card(architecture=75, num_multiprocessors=40, total_gib=16, free_gib=14.5)
RTX_4090 = Card(architecture=89, num_multiprocessors=128, total_gib=24, free_gib=22.5)
RTX_5060 = Card(architecture=120, num_multiprocessors=30, total_gib=8, free_gib=7)
H100 = Card(architecture=90, num_multiprocessors=132, total_gib=80, free_gib=78)
RTX_3060 = Card(architecture=86, num_multiprocessors=28, total_gib=12, free_gib=10.8)


def build(folder: Path) -> None:
    """Compile the stub into `folder`."""
    assert _HEADERS.exists(), "torch's build for CUDA 13 is not installed; run `make test-cuda`"
    headers = ("cuda.h", "cuda_runtime_api.h", "cublas_api.h", "cublasLt.h")
    names = {name for header in headers for name in _FUNCTION.findall((_HEADERS / header).read_text())}
    names -= {"cudaGetErrorName", "cudaGetErrorString"}  # the real ones need no driver
    others = folder / "others.c"
    others.write_text(
        "static long succeed(void) { return 0; }\n"
        + "".join(f'long {name}(void) __attribute__((weak, alias("succeed")));\n' for name in sorted(names))
    )
    options = ["-shared", "-fPIC", "-Wall", f"-I{_HEADERS}", f"-I{_MORE_HEADERS}", f"-Wl,-soname,{_LIBRARY}"]
    subprocess.run(["gcc", *options, Path(__file__).with_suffix(".c"), others, "-o", folder / _LIBRARY], check=True)


def plug_in(card: Card, folder: Path) -> None:
    """Give this process the card, with the stub that was built in `folder`. This cannot be undone."""
    assert "torch" not in sys.modules, "torch's libraries have already found the real runtime"
    stub = ctypes.CDLL(str(folder / _LIBRARY), ctypes.RTLD_GLOBAL)
    sizes = (ctypes.c_size_t(int(gibibytes * 2**30)) for gibibytes in (card.total_gib, card.free_gib))
    stub.stub_set_gpu(card.architecture, card.num_multiprocessors, *sizes)
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)  # tests/conftest.py hides all GPUs
    os.environ["TRITON_LIBCUDA_PATH"] = str(folder)
    os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"  # as in a peer; tests load Inductor before the peer sets this
    # Each card has its own cache, which is empty unless the user has named a folder.
    cache = Path(os.environ.get("TORCHINDUCTOR_CACHE_DIR", folder), f"stub-{card}")
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.environ["TRITON_CACHE_DIR"] = str(cache)


def compiled_architectures() -> set[int]:
    """The architectures for which Triton has made machine code in this process's cache."""
    binaries = Path(os.environ["TRITON_CACHE_DIR"]).rglob("*.cubin")
    sources = (binary.with_suffix(".ptx") for binary in binaries)
    return {int(target) for source in sources if source.exists() for target in _TARGET.findall(source.read_text())}
