"""The start of a bootstrap node."""

import asyncio
import itertools
import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from bootstrap.serve import ServeOptions, read_manifest, serve_run
from protocol.libp2p.process import DaemonConfig
from protocol.run.invitation_link import InvitationLink
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.bootstrap.homes import home_and_manifest
from tests.events import recording
from tests.node.runs import Run
from tests.protocol.nodes import transport_in
from tests.protocol.samples import ORGANISER, virtual
from tests.waiting import eventually

CASES = [
    (["10.0.0.5"], "10.0.0.5"),
    (["8.8.8.8"], "8.8.8.8"),
    (["127.0.0.1"], "127.0.0.1"),
    (["10.0.0.5", "10.0.0.5", "8.8.8.8"], "8.8.8.8"),  # the router has opened a port
]


@pytest.mark.parametrize(("hosts", "linked"), CASES)
@virtual
async def test_the_link_is_printed_after_the_router_has_had_time_to_open_a_port(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, hosts: list[str], linked: str
) -> None:
    transport = MemoryTransport(MemoryNetwork(), ORGANISER.peer_id)
    events, recorded = recording()
    each_time = itertools.chain(hosts, itertools.repeat(hosts[-1]))
    addresses = ([f"/ip4/{host}/tcp/1/p2p/{ORGANISER.peer_id}"] for host in each_time)
    monkeypatch.setattr(transport, "addresses", AsyncMock(side_effect=addresses))
    monkeypatch.setattr("bootstrap.serve.Libp2pTransport", lambda **_: transport)
    node = *home_and_manifest(tmp_path, run), DaemonConfig()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(serve_run(*node, ServeOptions(), events=events), timeout=30)
    (address,) = InvitationLink.decode(recorded.fields("serving")[0]["link"]).addresses
    assert address.startswith(f"/ip4/{linked}/")


@pytest.mark.net
async def test_a_node_with_a_new_address_finds_the_peers_of_its_last_session(tmp_path: Path, run: Run) -> None:
    home, path = home_and_manifest(tmp_path, run)
    async with transport_in(tmp_path / "peer") as peer:

        async def is_found() -> bool:
            return peer.dht.num_neighbours > 0

        (home.run(read_manifest(path).run_id) / "peers.json").write_text(json.dumps(["!", *await peer.addresses()]))
        config = DaemonConfig(listen=["/ip4/127.0.0.1/tcp/0"])
        serving = asyncio.ensure_future(serve_run(home, path, config, ServeOptions(), events=Mock()))
        await eventually(is_found)
        assert not serving.done()
        serving.cancel()
        await asyncio.wait([serving])
