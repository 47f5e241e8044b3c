"""What `doctor` and `join` say in WSL, which is simulated."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from bootstrap.creation.new_run import planned_run
from llm_node.doctor.machine import check_memory, check_wsl
from model.hardware import memory
from node.peer.memory_budget import MemoryBudget
from node.peer.options import PeerOptions
from node.storage.home import Home
from protocol.errors import UserError
from tests.node.virtual_swarm import VirtualCompute

Patch = pytest.MonkeyPatch
MOUNTS = {"/": "ext4", "/mnt/c": "9p", "/mnt/d": "drvfs", "/mnt/c/linux": "ext4"}


@pytest.fixture(autouse=True)
def wsl(monkeypatch: Patch) -> None:
    mounts = [SimpleNamespace(mountpoint=folder, fstype=kind) for folder, kind in MOUNTS.items()]
    monkeypatch.setattr("platform.release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    monkeypatch.setattr("psutil.disk_partitions", lambda all: mounts)


def test_other_systems_get_no_finding(monkeypatch: Patch) -> None:
    monkeypatch.setattr("platform.release", lambda: "6.8.0-45-generic")
    assert not list(check_wsl(Home(Path("/mnt/c/home"))))


def test_the_memory_limit_is_named_with_its_remedy(monkeypatch: Patch) -> None:
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=8 << 30))
    (finding,) = check_wsl(Home(Path("/home/ada/.llm-node")))
    assert finding.text.startswith("limited to 8.0 GiB")
    assert ".wslconfig" in finding.text


@pytest.mark.parametrize(
    ("home", "is_slow"),
    [("/mnt/c/Users/ada", True), ("/mnt/d", True), ("/mnt/cache", False), ("/mnt/c/linux/a", False)],
)
def test_a_home_on_a_windows_drive_is_a_warning(tmp_path: Path, home: str, is_slow: bool) -> None:
    (tmp_path / "link").symlink_to(home)
    for path in (Path(home), tmp_path / "link"):
        assert any(finding.level == "warning" for finding in check_wsl(Home(path))) == is_slow


def test_if_memory_is_short_doctor_and_join_say_how_to_raise_the_limit(monkeypatch: Patch) -> None:
    monkeypatch.setattr(memory, "free_memory_bytes", lambda: 1 << 20)
    run = planned_run("10m")
    assert ".wslconfig" in check_memory(run, devices=["cpu"], is_peer_running=False).remedy
    with pytest.raises(UserError, match=r"\.wslconfig"):
        MemoryBudget(run, PeerOptions(), VirtualCompute(seconds_per_call=0.0))
