"""Which GPUs and how many CPU cores a peer uses."""

from pathlib import Path

import pytest
import torch

from node.machine.devices import all_devices, num_cores
from tests.node.machine.fake_files import write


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


def test_of_several_gpus_only_those_like_the_first_are_used(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["large", "small", "large"]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(names))
    monkeypatch.setattr(torch.cuda, "get_device_name", names.__getitem__)
    assert all_devices("cuda") == [torch.device("cuda", number) for number in (0, 2)]
    assert all_devices("cuda:1") == [torch.device("cuda", 1)]
