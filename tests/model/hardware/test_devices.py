"""Which GPUs and how many CPU cores a peer uses."""

from pathlib import Path

import pytest
import torch

from model.hardware.devices import all_devices, free_on, has_bf16, num_cores, select_device
from node.computing.compute import release_freed_memory
from tests.model.hardware.fake_files import write
from tests.model.hardware.fake_gpus import GIB, FakeGpu, plug_in


@pytest.mark.usefixtures("six_threads")
def test_the_cpu_limit_of_a_container_counts(tmp_path: Path) -> None:
    assert num_cores(tmp_path) == 6
    write(tmp_path / "proc/self", cgroup="0::/")
    for limit, expected in (("max 100000", 6), ("150000 100000", 2), ("20000 100000", 1), ("900000 100000", 6)):
        write(tmp_path / "sys/fs/cgroup", cpu__max=limit)
        assert num_cores(tmp_path) == expected
    write(tmp_path / "proc/self", cgroup="4:cpu,cpuacct:/docker/1\n3:memory:/docker/1")
    for quota, expected in ((-1, 6), (250_000, 3)):
        write(tmp_path / "sys/fs/cgroup/cpu", cpu__cfs_quota_us=str(quota), cpu__cfs_period_us="100000")
        assert num_cores(tmp_path) == expected


def test_a_kind_of_gpu_stands_for_the_largest_gpu_and_those_like_it(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, FakeGpu("small", 8 * GIB), FakeGpu(), FakeGpu())
    assert [str(device) for device in all_devices("cuda")] == ["cuda:1", "cuda:2"]
    assert all_devices("cuda:0") == [torch.device("cuda:0")]
    assert all_devices("cpu") == [torch.device("cpu")]


def test_each_gpu_is_asked_for_bf16_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, FakeGpu(has_bf16=False), FakeGpu())
    assert [has_bf16(f"cuda:{number}") for number in (0, 1, 0)] == [False, True, False]


@pytest.mark.parametrize("kind", ["cuda", "xpu"])
def test_the_free_memory_of_a_gpu_is_its_own(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    gpus = plug_in(monkeypatch, FakeGpu(taken_bytes=30 * GIB), FakeGpu(taken_bytes=80 * GIB), kind=kind)
    assert [free_on(f"{kind}:{number}", GIB) for number in (0, 1)] == [50 * GIB, 0]
    release_freed_memory()
    assert gpus.num_releases == 1


def test_an_apple_gpu_gets_only_a_part_of_ram(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 10 * GIB)
    monkeypatch.setattr(torch.mps, "current_allocated_memory", lambda: GIB)
    assert [free_on("mps", main * GIB) for main in (4, 16)] == [4 * GIB, 9 * GIB]


def test_under_wsl_torch_is_limited_to_the_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, gpu := FakeGpu(taken_bytes=40 * GIB))
    select_device(torch.device("cuda:0"))
    assert gpu.fraction == 1.0
    monkeypatch.setattr("platform.release", lambda: "5.15.167.4-microsoft-standard-WSL2")
    select_device(torch.device("cuda:0"))
    assert 0.45 < gpu.fraction < 0.5
    assert free_on("cuda:0", 0) == pytest.approx(gpu.fraction * gpu.total_memory)
