"""A bootstrap node that cannot be dialled, with a relay server or with a member that relays."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from bootstrap.controls import Controls
from bootstrap.reach import ReachWatch, RelayContact, relay_command
from bootstrap.restarting.run_opening import read_manifest
from bootstrap.serve import ServeOptions, serve_run
from node.storage.home import Home, blobs_of
from node.swarm.announcement import Announcement
from node.swarm.progress import Progress
from node.swarm.swarm_node import LocalResources, SwarmNode
from protocol.discovery.directory import validate_entry
from protocol.identity import Identity, PeerId
from protocol.libp2p.addresses import is_relayed
from protocol.libp2p.process import DaemonConfig
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.manifest_transfer import fetch_manifest
from protocol.run.run_facts import RunFacts
from tests.bootstrap.homes import home_and_manifest
from tests.events import Recorded, recording
from tests.node.runs import Run
from tests.protocol.nodes import free_port, relay_server_in, transport_in
from tests.protocol.samples import ORGANISER, identity
from tests.waiting import eventually

pytestmark = [pytest.mark.net, pytest.mark.slow]


@contextlib.asynccontextmanager
async def serving(home: Home, path: Path, relay: list[str]) -> AsyncIterator[Recorded]:
    events, recorded = recording()
    config = DaemonConfig(
        listen=[f"/ip4/0.0.0.0/tcp/{free_port()}"],
        announce=["/ip4/127.0.0.1/tcp/1"],
        port_mapping=False,
    )
    task = asyncio.create_task(serve_run(home, path, config, ServeOptions(relay=relay), events=events))
    try:
        await eventually(lambda: recorded.named("serving") or task.done())
        yield recorded
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def test_a_friend_reaches_the_node_through_the_relay_until_the_invitation_is_revoked(
    tmp_path: Path, run: Run
) -> None:
    home, path = home_and_manifest(tmp_path, run)
    organiser = Identity.load(home.identity)
    controls = Controls(home, read_manifest(path), organiser)
    async with (
        relay_server_in(tmp_path / "server", organiser.peer_id) as server,
        serving(home, path, await server.addresses()) as recorded,
        transport_in(tmp_path / "friend") as friend,
    ):
        (fields,) = recorded.fields("serving")
        (relayed,) = filter(is_relayed, fields["addresses"])
        ticket = InvitationLink.decode(fields["link"]).ticket
        Gate(friend).present(Identity.load(tmp_path / "friend" / "key"), ticket.certify(friend.peer_id))
        signed = await fetch_manifest(friend, await friend.connect(relayed))
        assert signed.manifest == controls.manifest
        assert controls.file.read().relay == await server.addresses()
        assert not recorded.named("relay_down")
        assert server.incoming.member(friend.peer_id) is not None
        controls.revoke(ticket.invitation.key)
        await eventually(lambda: server.incoming.member(friend.peer_id) is None)


async def test_the_organiser_gets_the_right_command_if_the_relay_serves_another_organiser(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.reach.CONNECT_S", 1.5)
    home, path = home_and_manifest(tmp_path, run)
    async with (
        relay_server_in(tmp_path / "server", identity(7).peer_id) as server,
        serving(home, path, await server.addresses()) as recorded,
    ):
        (text,) = recorded.texts("relay_down")
        assert text.endswith(relay_command(Identity.load(home.identity).peer_id))


async def test_a_member_uses_the_relay_server_and_the_bootstrap_node_reserves_at_that_member(
    tmp_path: Path, run: Run
) -> None:
    home, path = home_and_manifest(tmp_path, run)
    listen = [f"/ip4/0.0.0.0/tcp/{(port := free_port())}"]
    network = {"listen": listen, "announce": [f"/ip4/127.0.0.1/tcp/{port}"], "port_mapping": False}
    async with (
        relay_server_in(tmp_path / "server", Identity.load(home.identity).peer_id) as server,
        serving(home, path, await server.addresses()) as recorded,
        transport_in(tmp_path / "member", validator=validate_entry, relay_service=True, **network) as transport,
    ):
        (fields,) = recorded.fields("serving")
        own = Identity.load(tmp_path / "member" / "key")
        certificate = InvitationLink.decode(fields["link"]).ticket.certify(own.peer_id)
        Gate(transport).present(own, certificate)
        bootstrap_node = await transport.connect(next(filter(is_relayed, fields["addresses"])))
        signed = await fetch_manifest(transport, bootstrap_node)
        facts = RunFacts(signed.manifest)
        announcement = Announcement(
            run=facts.run,
            peer=own.peer_id,
            name="",
            certificate=certificate,
            facts=facts,
            progress=Progress(traffic=transport.traffic),
            unix_time=time.time,
            is_relay=True,
        )
        resources = LocalResources(
            identity=own,
            certificate=certificate,
            transport=transport,
            store=blobs_of(tmp_path),
            folder=tmp_path,
            events=recording()[0],
        )
        node = SwarmNode(signed, resources, announcement=announcement)

        def relays_of(peer: PeerId) -> set[str]:
            record = node.directory.all_records.get(peer)
            return {address.split("/")[6] for address in record.addresses if is_relayed(address)} if record else set()

        async with node.running():
            await eventually(lambda: relays_of(own.peer_id) == {server.peer_id})
            await eventually(lambda: relays_of(bootstrap_node) == {server.peer_id, own.peer_id})


async def test_the_organiser_is_told_each_change_of_the_way_once_and_with_remedies_if_there_is_none() -> None:
    events, recorded = recording()
    ways = [None, "hole", "hole", "random_ports", "none", "relay"]
    addresses = [f"/ip4/192.168.0.2/tcp/4002/p2p/{ORGANISER.peer_id}", f"/p2p-circuit/p2p/{ORGANISER.peer_id}"]
    transport = Mock(way=AsyncMock(side_effect=ways), addresses=AsyncMock(return_value=addresses), peer_id="ID")
    watch = ReachWatch(Mock(transport=transport, events=events))
    for _ in ways:
        await watch.poll()
    hole, random_ports, none, relay = recorded.named("reach")
    assert [event.level for event in (hole, random_ports, none, relay)] == ["info", "warning", "warning", "info"]
    remedies = ["random port", "friend with an open port", "another network", "VPN", "port 4002", relay_command("ID")]
    assert sorted(remedies, key=random_ports.text.index) == remedies
    assert "no public relay can be found" in none.text
    assert "set LIBP2P_BOOTSTRAP_PEERS" in none.text


@pytest.mark.expects_warning("relay_down", "relay_refuses_public")
async def test_a_relay_that_comes_up_and_refuses_public_peers_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.reach.send_revocations", AsyncMock(return_value=Mock(admits_public=False)))
    monkeypatch.setattr("bootstrap.reach.RETRY_LATER_S", 0.0)
    relay = f"/ip4/127.0.0.1/tcp/1/p2p/{identity(1).peer_id}"
    events, recorded = recording()
    node = Mock(events=events, beat=AsyncMock(), transport=AsyncMock(peer_id=ORGANISER.peer_id))
    node.facts.control.relay = [relay]
    node.transport.addresses.return_value = []
    await RelayContact(node).start()
    (poll,) = node.on_heartbeat.call_args.args
    node.transport.addresses.return_value = [f"{relay}/p2p-circuit/p2p/{ORGANISER.peer_id}"]
    for relays in ([relay], [relay], []):
        node.facts.control.relay = relays
        await poll()
    assert [event.name for event in recorded] == ["relay_down", "relay_up", "relay_refuses_public"]
