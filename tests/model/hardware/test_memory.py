"""Free memory under the limits of control groups. The tests write their own `/proc` and `/sys` folders."""

import resource
from pathlib import Path

import psutil
import pytest

from model.hardware.memory import free_memory_bytes
from tests.model.hardware.fake_files import write

MIB = 1 << 20


@pytest.fixture(autouse=True)
def _large_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    class Large:
        available = 20_000 * MIB

    monkeypatch.setattr(psutil, "virtual_memory", Large)


def group_v2(folder: Path, *, limit: object, used: int = 0, cache: int = 0, high: object = "max") -> None:
    """Write the files of a group in cgroup v2. All sizes are in MiB."""
    sizes = {"memory__max": limit, "memory__high": high, "memory__current": used}
    files = {name: str(size * MIB if isinstance(size, int) else size) for name, size in sizes.items()}
    statistics = f"anon 1\nfile {9 * cache * MIB}\ninactive_file {cache * MIB}\nactive_file 0"
    write(folder, **files, memory__stat=statistics)


def group_v1(folder: Path, *, limit: int, used: int, cache: int) -> None:
    """Write the files of a group in cgroup v1. All sizes are in MiB."""
    write(
        folder,
        memory__limit_in_bytes=str(limit * MIB),
        memory__usage_in_bytes=str(used * MIB),
        memory__stat=f"inactive_file 7\nactive_file 7\ntotal_inactive_file 0\ntotal_active_file {cache * MIB}",
    )


def test_without_limits_all_free_memory_of_the_machine_can_be_used(tmp_path: Path) -> None:
    assert free_memory_bytes(tmp_path) == 20_000 * MIB
    write(tmp_path / "proc/self", cgroup="0::/user.slice/mine")
    group_v2(tmp_path / "sys/fs/cgroup/user.slice/mine", limit="max", used=300)
    assert free_memory_bytes(tmp_path) == 20_000 * MIB


def test_the_limit_of_a_container_with_cgroup_v2_counts(tmp_path: Path) -> None:
    """In the container, its own group appears as the root of all groups."""
    write(tmp_path / "proc/self", cgroup="0::/")
    group_v2(tmp_path / "sys/fs/cgroup", limit=600, used=250, cache=50)
    assert free_memory_bytes(tmp_path) == 400 * MIB


def test_the_group_above_with_the_least_free_memory_counts(tmp_path: Path) -> None:
    write(tmp_path / "proc/self", cgroup="0::/machine/service/mine")
    top = tmp_path / "sys/fs/cgroup"
    group_v2(top / "machine", limit=5000, used=4900)
    group_v2(top / "machine/service", limit=1000, used=10)
    group_v2(top / "machine/service/mine", limit="max", used=10)
    group_v2(top / "machine/other", limit=1, used=1)
    assert free_memory_bytes(tmp_path) == 100 * MIB
    group_v2(top / "machine/service/mine", limit="max", used=10, high=50)
    assert free_memory_bytes(tmp_path) == 40 * MIB, "the kernel slows down a process that uses more than memory.high"
    group_v2(top / "machine/service/mine", limit=10, used=11)
    assert free_memory_bytes(tmp_path) == 0


@pytest.mark.parametrize("place", ["", "docker/abc"])
def test_the_limit_of_a_container_with_cgroup_v1_counts(tmp_path: Path, place: str) -> None:
    """In the container, its own group may appear as the root, while `/proc` still gives the path outside."""
    groups = "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n1:name=systemd:/docker/abc\n0::/docker/abc"
    write(tmp_path / "proc/self", cgroup=groups)
    group_v1(tmp_path / "sys/fs/cgroup/memory" / place, limit=600, used=250, cache=50)
    assert free_memory_bytes(tmp_path) == 400 * MIB


def test_a_limit_on_the_address_space_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    used_bytes = psutil.Process().memory_info().vms
    monkeypatch.setattr(resource, "getrlimit", lambda _: (used_bytes + 500 * MIB, -1))
    assert 0 < free_memory_bytes(tmp_path) < 1000 * MIB
