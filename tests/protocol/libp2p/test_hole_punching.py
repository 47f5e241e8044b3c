"""What hole punching must not do. tests/net/test_routers.py shows it with real nodes."""

import asyncio
import socket
from pathlib import Path

import pytest

from protocol.errors import StreamClosedError
from protocol.identity import PeerId
from protocol.libp2p.hole_punching import PUNCH_PROTOCOL, PunchMessage
from protocol.libp2p.transport import Libp2pTransport
from protocol.wire.messages import read_message, write_message
from tests.protocol.nodes import transport_in

pytestmark = pytest.mark.net


async def ask_for_tunnel(caller: Libp2pTransport, peer: PeerId) -> None:
    async with await caller.open(peer, PUNCH_PROTOCOL) as stream:
        await write_message(stream, PunchMessage(paths=["/ip4/127.0.0.1/tcp/1"]))
        await read_message(stream, PunchMessage)
        await stream.write(b"\0\0")
        await stream.read_exactly(1)
        with pytest.raises(StreamClosedError):
            await stream.read_exactly(1)


async def test_one_peer_gets_only_two_tunnels_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []
    may_end = asyncio.Event()

    async def connect_to_any(paths: list[str], *, listen: list[str]) -> None:
        attempts.append(paths)
        await may_end.wait()

    monkeypatch.setattr("protocol.libp2p.tunnel.connect_to_any", connect_to_any)
    async with transport_in(tmp_path / "node") as node, transport_in(tmp_path / "caller") as caller:
        await caller.dial((await node.addresses())[0])
        for _ in range(5):
            await ask_for_tunnel(caller, node.peer_id)
        assert len(attempts) == 2
        may_end.set()
        await ask_for_tunnel(caller, node.peer_id)
        assert len(attempts) == 3


async def test_tunnels_that_a_node_opens_itself_are_limited_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end = asyncio.Event()

    async def connect_to_any(paths: list[str], *, listen: list[str]) -> socket.socket:
        return socket.socket()

    async def pass_from_daemon(remote: socket.socket, entrance: socket.socket) -> None:
        with entrance:
            await may_end.wait()

    monkeypatch.setattr("protocol.libp2p.tunnel.connect_to_any", connect_to_any)
    monkeypatch.setattr("protocol.libp2p.tunnel.pass_from_daemon", pass_from_daemon)
    async with transport_in(tmp_path / "node") as node:
        punching, peer = node._hole_punching, PeerId("other")
        assert [bool(await punching._open_tunnel(peer, [])) for _ in range(3)] == [True, True, False]
        may_end.set()
        await asyncio.gather(*punching.tunnels)
        assert await punching._open_tunnel(peer, [])
        await asyncio.gather(*punching.tunnels)
