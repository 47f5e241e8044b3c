"""The p2pd process and its files: nothing is left behind, also after a crash."""

import asyncio
import signal
import stat
from pathlib import Path

import psutil
import pytest

from protocol.errors import UserError
from protocol.libp2p.addresses import split_address
from protocol.libp2p.process import DaemonConfig, DaemonProcess
from tests.protocol.nodes import daemon_of, transport_in


@pytest.mark.net
async def test_a_closed_transport_leaves_no_process_socket_or_open_file(tmp_path: Path) -> None:
    before, num_files = set(psutil.Process().children(recursive=True)), psutil.Process().num_fds()
    async with transport_in(tmp_path, listen=["/ip4/0.0.0.0/tcp/0"]) as transport:
        assert stat.S_IMODE((tmp_path / "run").stat().st_mode) == 0o700
        daemon = daemon_of(tmp_path)
        shown = await transport.addresses()
        assert shown
        assert all("/0.0.0.0/" not in address and "/tcp/" in address for address in shown)
    assert not daemon.is_running()
    assert set(psutil.Process().children(recursive=True)) <= before
    assert list((tmp_path / "run").glob("*.sock")) == []
    assert psutil.Process().num_fds() <= num_files + 2  # asyncio opens two on first use


@pytest.mark.net
async def test_a_transport_that_cannot_start_names_the_reason_and_leaves_no_process(tmp_path: Path) -> None:
    before = set(psutil.Process().children(recursive=True))
    (tmp_path / "file").touch()
    async with transport_in(tmp_path) as running:
        port = split_address((await running.addresses())[0])[0].rpartition("/")[2]
        for folder, listen, reason in [
            (tmp_path, "/ip4/127.0.0.1/tcp/0", "another node runs"),
            (tmp_path / "second", f"/ip4/127.0.0.1/tcp/{port}", port),
            (tmp_path / ("long" * 30), "/ip4/127.0.0.1/tcp/0", "shorter"),
            (tmp_path / "malformed", "rubbish", "is not an address"),
        ]:
            with pytest.raises(UserError, match=reason):
                await transport_in(folder, listen=[listen]).__aenter__()
        assert await running.addresses()
    (tmp_path / "third").mkdir()
    (tmp_path / "third" / "run").touch()
    with pytest.raises(UserError, match="cannot keep sockets"):
        await transport_in(tmp_path / "third").__aenter__()
    assert set(psutil.Process().children(recursive=True)) <= before


@pytest.mark.net
async def test_a_p2pd_left_by_a_crash_is_ended_but_no_other_process(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "control.sock").touch()
    stale, other = [await asyncio.create_subprocess_exec("sleep", "100") for _ in range(2)]
    pid_file = tmp_path / "run" / "p2pd.pid"
    pid_file.write_text(f"{stale.pid} {psutil.Process(stale.pid).create_time()!r}")
    async with transport_in(tmp_path):
        assert await stale.wait() == -signal.SIGKILL
    pid_file.write_text(f"{other.pid} 12345.0")  # the pid now belongs to another process
    async with transport_in(tmp_path):
        assert other.returncode is None
    other.kill()
    assert await other.wait() == -signal.SIGKILL


def test_a_folder_for_sockets_that_another_user_has_prepared_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "run").symlink_to(tmp_path / "other")
    monkeypatch.setattr("protocol.libp2p.process._MAX_SOCKET_PATH_BYTES", 1000)
    with pytest.raises(UserError, match="is a symbolic link"):
        DaemonProcess(tmp_path / "key", DaemonConfig(runtime_dir=tmp_path / "run")).claim_directory()
    monkeypatch.setattr("os.geteuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(UserError, match="belongs to another user"):
        DaemonProcess(tmp_path / "key", DaemonConfig(runtime_dir=tmp_path / "other")).claim_directory()
    assert list((tmp_path / "other").iterdir()) == []


@pytest.mark.parametrize("port_mapping", [True, False])
def test_the_owner_decides_whether_the_router_is_asked_to_forward_a_port(tmp_path: Path, port_mapping: bool) -> None:
    process = DaemonProcess(tmp_path / "key", DaemonConfig(runtime_dir=tmp_path, port_mapping=port_mapping))
    assert f"-natPortMap={int(port_mapping)}" in process._arguments()
