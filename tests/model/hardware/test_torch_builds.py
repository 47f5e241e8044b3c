"""Each machine is told the driver and the build of torch that it needs."""

import re
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from model.hardware import torch_builds
from model.hardware.torch_builds import compile_problem, compile_remedy, gpu_remedy, missing_gpu_problem
from tests import ROOT
from tests.model.hardware.fake_builds import install
from tests.model.hardware.fake_files import write

Patch = pytest.MonkeyPatch
NEWEST = "--python 3.15 --torch-backend auto"
CUDA_12 = "--python 3.14 --torch-backend cu126"
ROCM = "--python 3.14 --torch-backend rocm7.2"


def options_in(remedy: str) -> str:
    """The options of the install command in a remedy, which must be in the manual's table too."""
    found = re.search(r"`uv tool install --reinstall (.*) \.`", remedy)
    assert not found or f"| `{found[1]}` |" in (ROOT / "docs/start/install.md").read_text()
    return found[1] if found else ""


@pytest.mark.parametrize(
    ("build", "driver", "capability", "cause", "needs_driver", "options"),
    [
        ("cu126", 570, (12, 0), "no kernels for compute capability 12.0", True, NEWEST),
        ("cu126", 580, (12, 0), "no kernels for compute capability 12.0", False, NEWEST),
        ("cu132", 580, (6, 1), "no kernels for compute capability 6.1", False, CUDA_12),
        ("cu132", 610, (13, 0), "no kernels for compute capability 13.0", False, ""),
        ("cu132", 570, (8, 9), "driver 570 is too old for CUDA 13.2", False, CUDA_12),
        ("cu132", 570, (12, 0), "driver 570 is too old for CUDA 13.2", True, ""),
        ("cu126", 515, (6, 1), "driver 515 is too old for CUDA 12.6", True, ""),
        ("cpu", 470, (8, 6), "does not support NVIDIA", True, NEWEST),
        ("cpu", 550, (8, 6), "does not support NVIDIA", False, CUDA_12),
        ("cpu", 580, (7, 0), "does not support NVIDIA", False, CUDA_12),
        ("xpu", 580, (7, 5), "does not support NVIDIA", False, NEWEST),
        ("cu132", 580, (8, 9), "update its driver, or", False, ""),
    ],
)
def test_an_nvidia_gpu_is_told_its_driver_and_its_build(
    monkeypatch: Patch,
    tmp_path: Path,
    build: str,
    driver: int,
    capability: tuple[int, int],
    cause: str,
    needs_driver: bool,
    options: str,
) -> None:
    install(monkeypatch, tmp_path, build, driver=driver, capability=capability)
    remedy = gpu_remedy("cuda")
    assert cause in remedy
    assert ("update NVIDIA's driver to 580" in remedy, options_in(remedy)) == (needs_driver, options)
    assert "NVIDIA" not in gpu_remedy("cpu")


@pytest.mark.parametrize(
    ("vendor", "kind", "is_reported"),
    [("0x10de", "0x030200", True), ("0x10de", "0x040300", False), ("0x8086", "0x030000", False)],
)
def test_an_nvidia_gpu_is_found_without_its_driver(
    monkeypatch: Patch, tmp_path: Path, vendor: str, kind: str, is_reported: bool
) -> None:
    install(monkeypatch, tmp_path, "xpu")
    write(tmp_path / "bus/pci/devices/0000:01:00.0", **{"vendor": vendor, "class": kind})
    assert ("no working driver" in str(missing_gpu_problem())) == is_reported


@pytest.mark.parametrize(
    ("build", "target", "remedy"), [("cpu", 110000, ROCM), ("cu132", 120001, ROCM), ("rocm7.2", 110000, "render")]
)
def test_an_amd_gpu_is_reported_if_a_build_has_its_kernels(
    monkeypatch: Patch, tmp_path: Path, build: str, target: int, remedy: str
) -> None:
    install(monkeypatch, tmp_path, build)
    nodes = tmp_path / "class/kfd/kfd/topology/nodes"
    write(nodes / "0", properties="simd_count 0\ngfx_target_version 0")
    write(nodes / "1", properties="simd_count 4\ngfx_target_version 100306")  # the display of a Ryzen 7000
    assert missing_gpu_problem() is None
    write(nodes / "2", properties=f"simd_count 192\ngfx_target_version {target}")
    assert remedy in gpu_remedy("cuda")
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "")
    assert missing_gpu_problem() is None


@pytest.mark.parametrize(("name", "remedy"), [("gfx1031", "no kernels for gfx1031"), ("gfx90a:xnack-", "its driver")])
def test_an_amd_gpu_without_kernels_is_named(monkeypatch: Patch, tmp_path: Path, name: str, remedy: str) -> None:
    install(monkeypatch, tmp_path, "rocm7.2")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: Mock(gcnArchName=name))
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["gfx90a", "gfx1030"])
    assert remedy in gpu_remedy("cuda")


@pytest.mark.parametrize(
    ("build", "python", "options"),
    [("cu126", (3, 15), CUDA_12), ("rocm7.2", (3, 15), ROCM), ("cu126", (3, 14), ""), ("cu132", (3, 15), "")],
)
def test_a_torch_that_cannot_compile_on_this_python_is_told_the_right_python(
    monkeypatch: Patch, tmp_path: Path, build: str, python: tuple[int, int], options: str
) -> None:
    install(monkeypatch, tmp_path, build, driver=580, capability=(7, 5))
    monkeypatch.setattr(torch_builds, "sys", Mock(version_info=python))
    assert options_in(compile_remedy()) == options


def test_a_gpu_that_is_too_old_for_triton_is_not_told_to_install_anything(monkeypatch: Patch, tmp_path: Path) -> None:
    install(monkeypatch, tmp_path, "cu126", driver=580, capability=(6, 1))
    assert compile_remedy() == "Triton does not support compute capability 6.1, so use --no-compile"


def test_only_the_missing_tools_of_triton_are_named(monkeypatch: Patch, tmp_path: Path) -> None:
    install(monkeypatch, tmp_path, "cu132", driver=580, capability=(8, 9))
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr("sysconfig.get_config_var", lambda name: str(tmp_path))
    assert "install gcc" in compile_remedy()
    (tmp_path / "gcc").touch(0o700)
    assert "install Python's headers" in compile_remedy()
    (tmp_path / "Python.h").touch()
    assert (compile_problem(), compile_remedy()) == (None, "use --no-compile to skip the attempt")
