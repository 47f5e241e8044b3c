"""The libp2p transport: addresses, the p2pd process and its files, and the reader behind its streams."""

import asyncio
import contextlib
import os
import random
import signal
import socket
import stat
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import psutil
import pytest

from protocol.errors import PeerUnreachableError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.libp2p.addresses import check_announced, check_port_is_free, dialable, split_address, with_known_port
from protocol.libp2p.daemon import READ_BUFFER_BYTES, Daemon, DaemonProcess, DirectReader
from protocol.libp2p.dht import Libp2pDht
from protocol.libp2p.hivemind import P2PDaemonError, PeerID, dht_pb2
from protocol.libp2p.transport import HOP, Libp2pTransport
from protocol.transport import Stream, Traffic
from tests.protocol.nodes import ECHO, answers, daemon_of, free_port, transport_in
from tests.protocol.samples import eventually, identity, virtual

PEER = identity(1).peer_id
NO_KEY = "12D3KooW" + "z" * 44  # looks like a peer id, but p2pd does not start with it
net = pytest.mark.net


# ---- addresses ----


def test_only_addresses_that_other_machines_can_dial_are_published() -> None:
    own = [
        "/ip4/127.0.0.1/tcp/1",
        "/ip4/0.0.0.0/tcp/1",
        "/ip4/192.0.2.7/tcp/1",
        "/ip4/192.0.2.7/udp/1/quic-v1",
        "/ip6/::1/tcp/1",
    ]
    assert dialable(own, PEER) == [f"/ip4/192.0.2.7/tcp/1/p2p/{PEER}"]
    assert dialable(own[:2], PEER) == [f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}"]
    relay = f"/dns4/relay.example/tcp/4001/p2p/{PEER}/p2p-circuit"
    assert dialable([*own, relay], PEER) == [f"{relay}/p2p/{PEER}", f"/ip4/192.0.2.7/tcp/1/p2p/{PEER}"]
    assert split_address(f"{relay}/p2p/{PEER}") == (relay, PEER)


@pytest.mark.parametrize(
    "address",
    [
        f"/ip4/1.2.3.4/tcp/70000/p2p/{PEER}",
        f"/ip4/1.2.3.4/tcp/0/p2p/{PEER}",
        f"/ip4/1.2.3.400/tcp/1/p2p/{PEER}",
        f"/ip6/1.2.3.4/tcp/1/p2p/{PEER}",
        f"/dns4/a:b/tcp/1/p2p/{PEER}",
        f"/ip4/1.2.3.4/udp/1/quic-v1/p2p/{PEER}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{PEER[:-1]}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{NO_KEY}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{NO_KEY}/p2p-circuit/p2p/{PEER}",
        f"/unix/tmp/x/p2p/{PEER}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{PEER}\n",
        f"/ip4/1.2.3.4/tcp/1/p2p/Qm{'1' * 44}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{'z' * 50}/p2p-circuit/p2p/{PEER}",
    ],
)
def test_invalid_and_unsupported_addresses_are_refused(address: str) -> None:
    with pytest.raises(UserError):
        split_address(address)


def test_after_a_restart_the_same_port_is_used_again() -> None:
    actual = ["/ip4/192.0.2.7/tcp/4567", "/ip6/2001:db8::1/tcp/4568"]
    assert with_known_port("/ip4/0.0.0.0/tcp/0", actual) == "/ip4/0.0.0.0/tcp/4567"
    assert with_known_port("/ip6/::/tcp/0", actual) == "/ip6/::/tcp/4568"
    assert with_known_port("/ip4/0.0.0.0/tcp/9", actual) == "/ip4/0.0.0.0/tcp/9"


def test_the_error_for_an_address_where_we_cannot_listen_names_the_remedy() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(UserError, match=f"port {port} .*choose another port"):
            check_port_is_free(f"/ip4/127.0.0.1/tcp/{port}")
    check_port_is_free(f"/ip4/127.0.0.1/tcp/{port}")
    with pytest.raises(UserError, match="choose another address"):
        check_port_is_free(f"/ip4/192.0.2.7/tcp/{port}")


@pytest.mark.parametrize(
    "address", [f"/ip4/203.0.113.7/tcp/4001/p2p/{PEER}", "/ip4/203.0.113.7", "/ip4/203.0.113.7/tcp/0"]
)
def test_an_announced_address_has_a_port_and_no_peer_id(address: str) -> None:
    check_announced("/dns4/example.org/tcp/4001")
    with pytest.raises(UserError, match=r"cannot be announced|without /p2p/"):
        check_announced(address)


# ---- processes and files ----


@net
async def test_a_closed_transport_leaves_no_process_socket_or_open_file(tmp_path: Path) -> None:
    before, num_files = set(psutil.Process().children(recursive=True)), psutil.Process().num_fds()
    async with transport_in(tmp_path, listen=["/ip4/0.0.0.0/tcp/0"]) as transport:
        assert stat.S_IMODE((tmp_path / "run").stat().st_mode) == 0o700
        daemon = daemon_of(tmp_path)
        shown = await transport.addresses()
        assert shown
        assert all("/0.0.0.0/" not in address and "/tcp/" in address for address in shown)
    assert not daemon.is_running()
    assert set(psutil.Process().children(recursive=True)) == before
    assert list((tmp_path / "run").glob("*.sock")) == []
    assert psutil.Process().num_fds() <= num_files + 2  # asyncio opens two on first use


@net
@pytest.mark.parametrize("num_ticks", [0, 1, 3])
async def test_a_stream_that_arrives_while_the_transport_closes_is_closed(tmp_path: Path, num_ticks: int) -> None:
    async with transport_in(tmp_path):
        late = socket.socket(socket.AF_UNIX)
        late.connect(str(tmp_path / "run" / "streams.sock"))
        for _ in range(num_ticks):
            await asyncio.sleep(0)
    with late:
        assert late.recv(1) == b""


@net
async def test_a_transport_that_cannot_start_names_the_reason_and_leaves_no_process(tmp_path: Path) -> None:
    before = set(psutil.Process().children(recursive=True))
    (tmp_path / "file").touch()
    async with transport_in(tmp_path) as running:
        port = split_address((await running.addresses())[0])[0].rpartition("/")[2]
        for folder, listen, reason in [
            (tmp_path, "/ip4/127.0.0.1/tcp/0", "another node runs"),
            (tmp_path / "second", f"/ip4/127.0.0.1/tcp/{port}", port),
            (tmp_path / ("long" * 30), "/ip4/127.0.0.1/tcp/0", "shorter"),
        ]:
            with pytest.raises(UserError, match=reason):
                await transport_in(folder, listen=[listen]).__aenter__()
        assert await running.addresses()
    (tmp_path / "third").mkdir()
    (tmp_path / "third" / "run").touch()
    with pytest.raises(UserError, match="cannot keep sockets"):
        await transport_in(tmp_path / "third").__aenter__()
    assert set(psutil.Process().children(recursive=True)) == before


@net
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


@net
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


@net
async def test_a_peer_behind_a_router_uses_a_relay_that_it_learns_about_later_or_that_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain, port = DaemonProcess._arguments, free_port()

    def behind_a_router(process: DaemonProcess) -> list[str]:
        return [
            *plain(process),
            *(["-forceReachabilityPrivate=1"] if "-forceReachabilityPublic=0" in plain(process) else []),
        ]

    def relay() -> Libp2pTransport:
        address = f"/dns4/localhost/tcp/{port}"  # p2pd takes a name for a public address
        listen = [f"/ip4/127.0.0.1/tcp/{port}"]
        return transport_in(tmp_path / "relay", listen=listen, announce=[address], relay_service=True)

    async def is_relayed(expected: bool = True) -> bool:
        return expected == any("/p2p-circuit/" in address for address in await peer.addresses())

    monkeypatch.setattr(DaemonProcess, "_arguments", behind_a_router)
    monkeypatch.setattr("protocol.libp2p.transport._RELAY_PATIENCE_S", 1.0)
    monkeypatch.setattr("protocol.libp2p.transport._RENEWAL_INTERVAL_S", 1.0)
    monkeypatch.setattr(
        "protocol.libp2p.transport.is_loopback", lambda address: False
    )  # peers on this machine need no relay
    async with contextlib.AsyncExitStack() as stack:
        async with relay() as first:
            initial = f"/dns4/localhost/tcp/{port}/p2p/{first.peer_id}"
            peer = await stack.enter_async_context(transport_in(tmp_path / "peer"))
            await peer.learn(first.peer_id, [initial])
            peer.use_relay(first.peer_id)
            await eventually(is_relayed)
            (relayed,) = [address for address in await peer.addresses() if "/p2p-circuit/" in address]
            async with transport_in(tmp_path / "other") as other:
                assert await other.connect(relayed) == peer.peer_id
        await eventually(lambda: is_relayed(False))
        await stack.enter_async_context(relay())
        await eventually(is_relayed)


@net
async def test_a_relayed_connection_can_carry_large_messages(tmp_path: Path) -> None:
    """p2pd's own relay ends a connection after 128 KiB."""

    async def confirm(stream: Stream) -> None:
        await stream.read_exactly(1 << 20)
        await stream.write(b"x")

    nowhere = ["/ip4/127.0.0.1/tcp/1"]  # so that the two peers cannot dial each other
    async with (
        transport_in(tmp_path / "relay", relay_service=True) as relay,
        transport_in(tmp_path / "a", announce=nowhere) as a,
        transport_in(tmp_path / "b", announce=nowhere) as b,
    ):
        a.handle("/confirm", confirm)
        (address,) = await relay.addresses()
        async with await a.open(await a.connect(address), HOP) as request:
            await request.write(b"\x02\x08\x00")  # reserves a place at the relay
            await request.read_exactly(1)
        await b.connect(f"{address}/p2p-circuit/p2p/{a.peer_id}")
        async with await b.open(a.peer_id, "/confirm") as stream:
            await stream.write(bytes(1 << 20))
            assert await stream.read_exactly(1) == b"x"
        assert relay.traffic.sent_bytes > 1 << 20


@net
async def test_a_volunteer_does_not_relay(tmp_path: Path) -> None:
    async with (
        transport_in(tmp_path / "a") as a,
        transport_in(tmp_path / "b") as b,
        await b.open(await b.connect((await a.addresses())[0]), HOP) as request,
    ):
        await request.write(b"\x02\x08\x00")  # asks for a place at the relay
        with pytest.raises(StreamClosedError):
            await request.read_exactly(1)


@virtual
async def test_the_pauses_between_attempts_to_start_p2pd_again_grow() -> None:
    """Each failure is shown, and another program may keep the port for hours."""
    process = mock.AsyncMock(control_socket="/a", stream_socket="/b")
    process.start.side_effect = UserError("the port is taken")
    daemon = Daemon(process, traffic=Traffic(), on_stream=mock.Mock(), on_respawn=mock.AsyncMock())
    daemon._client = mock.Mock(_pending_calls={}, _handler_tasks={}, _read_task=asyncio.Future())
    daemon._client._write_task = daemon._client._read_task
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(daemon._supervise(), timeout=3600)
    assert 60 < process.start.call_count < 80


@net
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


@net
async def test_a_peer_joins_through_another_peer_that_starts_later(tmp_path: Path) -> None:
    port = free_port()
    first = transport_in(tmp_path / "a", listen=[f"/ip4/127.0.0.1/tcp/{port}"], relay_service=True)
    address = f"/ip4/127.0.0.1/tcp/{port}/p2p/{first.peer_id}"
    second = transport_in(tmp_path / "b", initial_peers=[address])
    await second.learn(first.peer_id, [f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{first.peer_id}"])  # out of date
    async with second:
        assert second.dht.num_neighbours == 0

        async def has_joined() -> bool:
            return second.dht.num_neighbours > 0

        async with first:
            await eventually(has_joined)
            assert await answers(second, first.peer_id)


@virtual
async def test_a_silent_peer_does_not_keep_a_node_from_joining_through_another(tmp_path: Path) -> None:
    silent, other = identity(2).peer_id, PEER
    transport = transport_in(tmp_path, initial_peers=[f"/ip4/192.0.2.1/tcp/1/p2p/{peer}" for peer in (silent, other)])

    async def connect(peer: PeerId, addresses: list[str], *, timeout_s: float) -> None:
        await asyncio.sleep(timeout_s if peer == silent else 0.1)

    transport._is_running = True
    with mock.patch.object(transport.daemon, "connect", connect), mock.patch.object(transport, "dht") as dht:
        dht.knows.return_value, dht.join = False, mock.AsyncMock()
        await transport._reconnect()
        dht.join.assert_awaited_once_with(other)


@net
async def test_a_wrong_clock_is_named_when_connecting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with transport_in(tmp_path / "a") as a, transport_in(tmp_path / "b") as b:
        monkeypatch.setattr("hivemind.dht.protocol.get_dht_time", lambda: time.time() - 3600.0)
        with pytest.raises(UserError, match="differ by 60 minutes; set the wrong one by network time"):
            await a.connect((await b.addresses())[0])


def test_importing_the_transport_prints_no_warning_and_changes_no_log_level() -> None:
    code = "import logging, protocol.libp2p.transport; assert logging.getLevelName(30) == 'WARNING', logging.getLevelName(30)"
    command = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


# ---- the reader under a stream ----


def buffer(num_bytes: int) -> memoryview:
    return memoryview(bytearray(num_bytes))


@pytest.mark.parametrize("seed", range(10))
async def test_data_that_arrives_in_pieces_of_any_size_is_read_completely(seed: int) -> None:
    chance = random.Random(seed)
    data = chance.randbytes(5000)
    reader, out = DirectReader(), buffer(len(data))

    async def feed() -> None:
        start = 0
        while start < len(data):
            end = start + chance.randint(1, 400)
            reader.feed_data(data[start:end])
            start = end
            for _ in range(chance.randint(0, 2)):
                await asyncio.sleep(0)
        reader.feed_eof()

    feeding = asyncio.ensure_future(feed())
    start = 0
    while start < len(data):
        size = min(chance.randint(1, 700), len(data) - start)
        if chance.random() < 0.3:
            out[start : start + size] = await reader.readexactly(size)
        else:
            await reader.read_into(out[start : start + size])
        start += size
    await feeding
    assert out == data
    with pytest.raises(asyncio.IncompleteReadError):
        await reader.read_into(buffer(1))


async def test_a_waiting_read_ends_with_the_stream_an_error_or_a_cancellation() -> None:
    async def reading(out: memoryview) -> tuple[DirectReader, asyncio.Future[None]]:
        reader = DirectReader()
        task = asyncio.ensure_future(reader.read_into(out))
        await asyncio.sleep(0)
        reader.feed_data(b"ab")
        return reader, task

    reader, task = await reading(buffer(10))
    reader.feed_eof()
    with pytest.raises(asyncio.IncompleteReadError) as caught:
        await task
    assert caught.value.expected == 8
    reader, task = await reading(buffer(10))
    reader.set_exception(ConnectionResetError("gone"))
    with pytest.raises(ConnectionResetError):
        await task
    reader, task = await reading(out := buffer(4))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    reader.feed_data(b"cd")
    assert bytes(out) == b"ab\0\0", "a cancelled read must not write into the buffer any more"


async def test_no_data_is_lost_when_reading_is_paused() -> None:
    loop, reader = asyncio.get_running_loop(), DirectReader()
    ours, theirs = socket.socketpair()
    transport, _ = await loop.create_connection(lambda: asyncio.StreamReaderProtocol(reader), sock=ours)
    data = random.Random(0).randbytes(8 * READ_BUFFER_BYTES)
    sending = asyncio.ensure_future(asyncio.to_thread(theirs.sendall, data))
    paused = asyncio.Event()
    transport.pause_reading, pause = paused.set, transport.pause_reading  # type: ignore[method-assign]
    await paused.wait()
    pause()
    out = buffer(len(data))
    await reader.read_into(out)
    await sending
    assert out == data
    transport.close()
    theirs.close()
