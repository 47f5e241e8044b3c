"""Every protocol that a stranger can open at each kind of node. Before you add one, check it against the threat model."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from protocol.errors import StreamClosedError
from protocol.libp2p.addresses import on_this_machine
from protocol.libp2p.protobuf import IdentifyMessage, read_protobuf
from protocol.libp2p.public_network import visit
from protocol.wire.transport import Traffic
from tests.net.swarm import RealSwarm
from tests.protocol.nodes import relay_server_in, transport_in
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.net

IDENTIFY = "/ipfs/id/1.0.0"
OF_P2PD = {IDENTIFY, "/libp2p/circuit/relay/0.2.0/stop"}
OF_ALL_NODES = OF_P2PD | {
    "DHTProtocol.rpc_ping",
    "DHTProtocol.rpc_find",
    "DHTProtocol.rpc_store",
    "/libp2p/circuit/relay/0.2.0/hop",
    "certificate",
    "addresses",
    "punch",
    "records",
}
OF_MEMBERS = OF_ALL_NODES | {"manifest", "status", "control", "blob", "time", "own-record"}
ANSWERING = OF_P2PD | {"certificate", "manifest", "status", "control"}
"""The last three only say why the stranger is refused."""


async def probe(address: str, folder: Path) -> tuple[set[str], set[str]]:
    """The protocols that a node lists, and those that answer an empty frame. Ours have short names."""
    listed, answering = set(), set()
    async with transport_in(folder / "stranger") as stranger:
        peer = await stranger.dial(address)
        async with await stranger.open(peer, IDENTIFY) as stream:
            identify = await read_protobuf(stream, IdentifyMessage, max_bytes=8192)
        for protocol in map(bytes.decode, identify.protocols):
            name = protocol.split("/")[2] if protocol.startswith("/llm-node/") else protocol
            listed.add(name)
            async with await stranger.open(peer, protocol) as stream:
                with contextlib.suppress(StreamClosedError):
                    if name not in (IDENTIFY, "certificate"):  # there, the node writes first
                        await stream.write(bytes(4))
                    await stream.read_exactly(1)
                    answering.add(name)
    return listed, answering


@pytest.mark.slow
def test_the_protocols_of_a_bootstrap_node_and_a_peer(tmp_path: Path) -> None:
    with RealSwarm(tmp_path) as swarm:
        (peer,) = swarm.trainers(1)
        assert asyncio.run(probe(swarm.bootstrap().address, tmp_path)) == (
            OF_MEMBERS | {"checkup"},
            ANSWERING | {"checkup"},
        )
        assert asyncio.run(probe(peer.address, tmp_path)) == (OF_MEMBERS | {"exchange", "mixed-exchange"}, ANSWERING)


async def test_the_protocols_of_a_relay_server(tmp_path: Path) -> None:
    async with relay_server_in(tmp_path / "server", ORGANISER.peer_id) as server:
        listed, answering = await probe((await server.addresses())[0], tmp_path)
    assert listed == (OF_ALL_NODES - {"addresses"}) | {"revocations"}
    assert answering == OF_P2PD | {"certificate"}


async def test_the_protocols_of_a_visit_to_the_public_network(tmp_path: Path) -> None:
    """A listener adds the call, which tests/protocol/libp2p/test_rendezvous.py tries as a stranger."""
    async with visit({}, traffic=Traffic(), on_stream=lambda *_: None) as network:
        (address,) = on_this_machine(network.daemon.listen, network.daemon.own_id)
        assert await probe(address, tmp_path) == (OF_P2PD, OF_P2PD)
