"""p2pd is started again when it dies, and its streams are closed when the transport ends."""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
from pathlib import Path
from unittest import mock

import pytest

from protocol.errors import PeerUnreachableError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dht import Libp2pDht
from protocol.libp2p.hivemind import P2PDaemonError, PeerID, dht_pb2
from protocol.libp2p.public_network import observed_path
from protocol.libp2p.relay import can_relay_to
from protocol.wire.transport import Traffic
from tests.protocol.nodes import ECHO, answers, daemon_of, free_port, transport_in
from tests.protocol.samples import identity, virtual
from tests.waiting import eventually

PEER = identity(1).peer_id


@pytest.mark.slow_after(1)
@pytest.mark.net
@pytest.mark.parametrize("num_ticks", [0, 1, 3])
async def test_a_stream_that_arrives_while_the_transport_closes_is_closed(tmp_path: Path, num_ticks: int) -> None:
    async with transport_in(tmp_path) as transport:
        late = socket.socket(socket.AF_UNIX)
        late.connect(str(transport._process.stream_socket))
        for _ in range(num_ticks):
            await asyncio.sleep(0)
    with late:
        assert late.recv(1) == b""


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.expects_warning("p2pd has ended")
async def test_a_killed_p2pd_is_restarted_with_the_same_address(tmp_path: Path) -> None:
    async with transport_in(tmp_path / "a") as a:
        known = await a.addresses()
        async with transport_in(tmp_path / "b", initial_peers=known) as b:
            stream = await b.open(a.peer_id, ECHO)
            call = asyncio.ensure_future(
                a.daemon.call_protobuf_handler(
                    PeerID.from_base58(PEER), "DHTProtocol.rpc_ping", dht_pb2.PingRequest(), dht_pb2.PingResponse
                )
            )
            os.kill(daemon_of(tmp_path / "a").pid, signal.SIGKILL)
            with pytest.raises(P2PDaemonError):
                await call
            with pytest.raises(StreamClosedError):
                await stream.read_exactly(1)
            await stream.close()

            async def is_back() -> bool:
                return a.daemon.num_respawns == 1

            async def shares_records_again() -> bool:
                return await b.dht.store("run/x", "me", b"me", ttl_s=60) and bool(await a.dht.get("run/x"))

            async def answers_again() -> bool:
                with contextlib.suppress(PeerUnreachableError):  # libp2p waits a while before it dials again
                    return await answers(b, a.peer_id)
                return False

            await eventually(is_back)
            assert await a.addresses() == known
            await eventually(answers_again)
            await eventually(shares_records_again)


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.expects_warning("has deleted the sockets", "p2pd has ended")
@pytest.mark.parametrize("deleted", ["directory", "control_socket", "stream_socket"])
async def test_a_node_recovers_when_its_sockets_are_deleted(tmp_path: Path, deleted: str) -> None:
    async with transport_in(tmp_path / "a") as a, transport_in(tmp_path / "b") as b:
        known = await a.addresses()
        old = a._process.control_socket.parent
        if deleted == "directory":
            shutil.rmtree(old)
        else:
            getattr(a._process, deleted).unlink()

        async def is_back() -> bool:
            return a.daemon.num_respawns == 1

        await eventually(is_back)
        assert await a.addresses() == known
        await b.connect(known[0])
        assert await answers(b, a.peer_id)
        assert await answers(a, b.peer_id)
    assert not old.exists()
    assert not a._process.control_socket.parent.exists()


@pytest.mark.expects_warning("could not start p2pd again", "p2pd has ended")
@virtual
async def test_the_pauses_between_attempts_to_start_p2pd_again_grow() -> None:
    """Each failure is shown, and another program may keep the port for hours."""
    process = mock.AsyncMock(control_socket="/a", stream_socket="/b")
    process.start.side_effect = UserError("the port is taken")
    daemon = Daemon(
        process, traffic=Traffic(), on_stream=mock.Mock(), on_respawn=mock.AsyncMock(), before_call=mock.AsyncMock()
    )
    daemon._new_sockets = mock.AsyncMock()  # type: ignore[method-assign]
    daemon._client = mock.Mock(_pending_calls={}, _handler_tasks={}, _read_task=asyncio.Future())
    daemon._client._write_task = daemon._client._read_task
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(daemon._supervise(), timeout=3600)
    assert 60 < process.start.call_count < 80


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.expects_warning("p2pd has ended")
async def test_p2pd_may_die_while_the_transport_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
    start = Libp2pDht.start

    async def has_respawned() -> bool:
        return transport.daemon.num_respawns == 1

    async def start_after_a_crash(dht: Libp2pDht) -> None:
        daemon_of(tmp_path).kill()
        await eventually(has_respawned)
        await start(dht)

    monkeypatch.setattr(Libp2pDht, "start", start_after_a_crash)
    transport = transport_in(tmp_path, initial_peers=[f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{PEER}"])
    async with transport:
        assert await transport.addresses()
    assert errors == []


@pytest.mark.net
async def test_a_silent_p2pd_is_a_user_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Daemon, "_begin", mock.AsyncMock(side_effect=ConnectionResetError))
    transport = transport_in(tmp_path)
    with pytest.raises(UserError, match="p2pd does not answer"):
        await transport.__aenter__()
    assert not transport._process.control_socket.parent.exists()


@pytest.mark.net
@pytest.mark.slow
async def test_an_absent_peer_and_a_stream_without_a_header_raise_no_error(tmp_path: Path) -> None:
    async with transport_in(tmp_path) as transport:
        assert not await transport.daemon.is_connected(PeerId("malformed!"))
        assert not await can_relay_to(transport.daemon, PEER)
        assert await observed_path(transport.daemon, PEER) == ""
        assert await transport.dht.clock_difference_s(PEER) is None
        reader, writer = await asyncio.open_unix_connection(transport._process.stream_socket)
        with contextlib.closing(writer):
            writer.write_eof()
            assert await reader.read() == b""
