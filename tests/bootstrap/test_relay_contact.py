"""A bootstrap node that cannot be dialled, with a relay server."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from bootstrap.controls import Controls
from bootstrap.relay_contact import relay_command
from bootstrap.serve import ServeOptions, read_manifest, serve_run
from node.runtime.home import Home
from protocol.identity import Identity
from protocol.libp2p.addresses import is_relayed
from protocol.libp2p.process import DaemonConfig
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.manifest_transfer import fetch_manifest
from tests.bootstrap.test_serve import home_and_manifest
from tests.events import Recorded, recording
from tests.node.runs import Run
from tests.protocol.nodes import free_port, relay_server_in, transport_in
from tests.protocol.samples import identity
from tests.waiting import eventually

pytestmark = [pytest.mark.net, pytest.mark.slow]


@contextlib.asynccontextmanager
async def serving(home: Home, path: Path, relay: list[str]) -> AsyncIterator[Recorded]:
    events, recorded = recording()
    config = DaemonConfig(
        runtime_dir=home.runtime,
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
    monkeypatch.setattr("bootstrap.relay_contact.RESERVATION_WAIT_S", 1.5)
    home, path = home_and_manifest(tmp_path, run)
    async with (
        relay_server_in(tmp_path / "server", identity(7).peer_id) as server,
        serving(home, path, await server.addresses()) as recorded,
    ):
        (text,) = recorded.texts("relay_down")
        assert text.endswith(relay_command(Identity.load(home.identity).peer_id))
