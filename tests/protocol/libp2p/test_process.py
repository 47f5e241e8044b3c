"""The p2pd process and its files: nothing is left behind, also after a crash."""

import asyncio
import os
import signal
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from protocol.errors import UserError
from protocol.libp2p.addresses import split_address
from protocol.libp2p.process import DaemonConfig, DaemonProcess
from tests.protocol.nodes import daemon_of, transport_in
from tests.protocol.samples import stall


@pytest.mark.net
async def test_a_closed_transport_leaves_no_process_socket_or_open_file(tmp_path: Path) -> None:
    before, num_files = set(psutil.Process().children(recursive=True)), psutil.Process().num_fds()
    async with transport_in(tmp_path, listen=["/ip4/0.0.0.0/tcp/0"]) as transport:
        directory = transport._process.control_socket.parent
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        daemon = daemon_of(tmp_path)
        shown = await transport.addresses()
        assert shown
        assert all("/0.0.0.0/" not in address and "/tcp/" in address for address in shown)
    assert not daemon.is_running()
    assert set(psutil.Process().children(recursive=True)) <= before
    assert not directory.exists()
    assert psutil.Process().num_fds() <= num_files + 2  # asyncio opens two on first use


@pytest.mark.net
async def test_a_transport_that_cannot_start_names_the_reason_and_leaves_no_process(tmp_path: Path) -> None:
    before = set(psutil.Process().children(recursive=True))
    async with transport_in(tmp_path) as running:
        port = split_address((await running.addresses())[0])[0].rpartition("/")[2]
        for folder, listen, reason in [
            (tmp_path / "second", f"/ip4/127.0.0.1/tcp/{port}", port),
            (tmp_path / "malformed", "rubbish", "is not an address"),
        ]:
            with pytest.raises(UserError, match=reason):
                await transport_in(folder, listen=[listen]).__aenter__()
        assert await running.addresses()
    assert set(psutil.Process().children(recursive=True)) <= before


@pytest.mark.net
async def test_a_transport_starts_with_a_long_home_and_tmpdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / ("long" * 30)
    folder.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(folder))
    async with transport_in(folder) as transport:
        assert await transport.addresses()


@contextmanager
def new_directory() -> Iterator[Path]:
    process = DaemonProcess(None, DaemonConfig())
    process.make_directory()
    try:
        yield process.control_socket.parent
    finally:
        process.remove_directory()


@pytest.fixture
def parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replaces /tmp, where the nodes of other tests would clean up."""
    monkeypatch.setattr("protocol.libp2p.process._USUAL_PARENT", str(tmp_path))
    monkeypatch.setattr("protocol.libp2p.process._MAX_PARENT_BYTES", len(bytes(tmp_path)))
    return tmp_path


def left_by_a_crash(directory: Path, pid_text: str = "") -> Path:
    directory.mkdir()
    (directory / "p2pd.pid").write_text(pid_text)
    return directory


def test_a_short_tmpdir_serves_if_tmp_cannot_be_written(parent: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.process._USUAL_PARENT", "/dev/null")
    monkeypatch.setattr("tempfile.tempdir", str(parent))
    with new_directory() as directory:
        assert directory.parent == parent
        monkeypatch.setattr("tempfile.tempdir", str(directory))
        with pytest.raises(UserError, match="set TMPDIR to a folder with a short path"), new_directory():
            pass


@pytest.mark.net
async def test_a_p2pd_left_by_a_crash_is_ended_but_no_other_process(parent: Path) -> None:
    stale, other = [await asyncio.create_subprocess_exec("sleep", "100") for _ in range(2)]
    left_by_a_crash(parent / "llm-node-p2pd-a", f"{stale.pid} {psutil.Process(stale.pid).create_time()!r}")
    left_by_a_crash(parent / "llm-node-p2pd-b", f"{other.pid} 12345.0")  # the pid now belongs to another process
    with new_directory():
        assert await stale.wait() == -signal.SIGKILL
    assert os.listdir(parent) == []
    other.terminate()
    assert await other.wait() == -signal.SIGTERM


def test_the_directories_of_running_and_starting_nodes_stay(parent: Path) -> None:
    starting = parent / "llm-node-p2pd-a"
    starting.mkdir()
    with new_directory() as running:
        (running / "p2pd.pid").touch()
        with new_directory() as own:
            assert set(parent.iterdir()) == {starting, running, own}


def test_another_user_cannot_name_a_process_to_end(parent: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psutil.Process", lambda pid: pytest.fail("the file was believed"))
    (parent / "llm-node-p2pd-link").symlink_to(left_by_a_crash(parent / "ours", "1 0.0"))
    with new_directory():
        assert (parent / "ours" / "p2pd.pid").exists()
    foreign = left_by_a_crash(parent / "llm-node-p2pd-a", "1 0.0")
    monkeypatch.setattr("os.geteuid", lambda: foreign.stat().st_uid + 1)
    with new_directory():
        assert foreign.exists()


@pytest.mark.parametrize("port_mapping", [True, False])
def test_the_owner_decides_whether_the_router_is_asked_to_forward_a_port(tmp_path: Path, port_mapping: bool) -> None:
    process = DaemonProcess(tmp_path / "key", DaemonConfig(port_mapping=port_mapping))
    process.control_socket = tmp_path / "socket"
    assert f"-natPortMap={int(port_mapping)}" in process._arguments()


@pytest.mark.net
async def test_a_p2pd_that_hangs_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.process._STOP_TIMEOUT_S", 0.0)
    monkeypatch.setattr("protocol.libp2p.process.CONNECT_S", 0.0)
    monkeypatch.setattr("protocol.libp2p.process._wait_until_up", stall)
    before = set(psutil.Process().children())
    with pytest.raises(UserError, match="did not start within"):
        await transport_in(tmp_path).__aenter__()
    assert set(psutil.Process().children()) <= before


@pytest.mark.parametrize(
    ("config", "limit_bytes"),
    [
        (DaemonConfig(), 1 << 30),
        (DaemonConfig(relay_service=True), 4 << 30),
        (DaemonConfig(saves_memory=True), 256 << 20),
    ],
)
def test_each_kind_of_node_limits_the_memory_of_p2pd(
    monkeypatch: pytest.MonkeyPatch, config: DaemonConfig, limit_bytes: int
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: Mock(total=16 << 30))
    assert DaemonProcess(None, config)._max_memory_bytes() == limit_bytes


@pytest.mark.net
async def test_p2pd_refuses_connections_without_encryption(tmp_path: Path) -> None:
    """libp2p negotiates a relayed connection in the same way, between its two ends."""
    async with transport_in(tmp_path) as node:
        (address,) = await node.addresses()
        reader, writer = await asyncio.open_connection("127.0.0.1", int(address.split("/")[4]))
        with closing(writer):
            for protocol in (b"/multistream/1.0.0\n", b"/plaintext/2.0.0\n", b"/tls/1.0.0\n"):
                writer.write(bytes([len(protocol)]) + protocol)
                assert (await reader.readline())[1:] == (b"na\n" if b"plaintext" in protocol else protocol)


@pytest.mark.net
async def test_an_announced_address_replaces_all_that_p2pd_finds(tmp_path: Path) -> None:
    async with transport_in(tmp_path, announce=["/ip4/127.0.0.1/tcp/1"]) as node:
        assert await node.daemon.host_addresses() == [f"/ip4/127.0.0.1/tcp/1/p2p/{node.peer_id}"]
