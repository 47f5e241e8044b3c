"""The relay server, with real p2pd processes."""

import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from protocol.errors import PeerUnreachableError, TransportError
from protocol.identity import Identity
from protocol.libp2p.relay import reserve
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitations import ALL_RUNS, Ticket
from protocol.run.membership import Membership
from protocol.run.relay_users import send_revocations
from protocol.run.run_facts import RunFacts
from tests.protocol.nodes import ECHO, answers, relay_server_in, stay_on_relays, transport_in
from tests.protocol.samples import manifest

pytestmark = [pytest.mark.net, pytest.mark.slow]
NOWHERE = ["/ip4/127.0.0.1/tcp/1"]


@contextlib.asynccontextmanager
async def member(folder: Path, organiser: Identity, ticket: Ticket | None) -> AsyncIterator[Libp2pTransport]:
    """A node of the organiser's run that cannot be dialled."""
    async with transport_in(folder, announce=NOWHERE) as node:
        gate = Gate(node, Membership(RunFacts(manifest(organiser)), unix_time=time.time))
        gate.present(Identity.load(folder / "key"), None if ticket is None else ticket.certify(node.peer_id))
        yield node


async def test_the_server_connects_members_until_they_are_revoked_and_is_no_member_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stay_on_relays(monkeypatch)
    monkeypatch.setattr("protocol.libp2p.transport._LONELY_UPKEEP_INTERVAL_S", 0.1)
    organiser = Identity.load_or_create(tmp_path / "organiser" / "key")
    ticket = Ticket.issue(organiser, run=ALL_RUNS, kind="trusted")
    async with (
        relay_server_in(tmp_path / "server", organiser.peer_id) as server,
        member(tmp_path / "organiser", organiser, None) as node,
        member(tmp_path / "friend", organiser, ticket) as friend,
        member(tmp_path / "stranger", organiser, None) as stranger,
    ):
        (address,) = await server.addresses()
        await reserve(node.daemon, await node.connect(address))
        assert not node.dht.knows(server.peer_id)
        relayed = f"{address}/p2p-circuit/p2p/{node.peer_id}"
        assert await answers(friend, await friend.dial(relayed))
        with pytest.raises(PeerUnreachableError):
            await stranger.dial(relayed)
        with pytest.raises(TransportError):
            await answers(server, node.peer_id)

        with pytest.raises(TransportError):
            await send_revocations(friend, server.peer_id, [])
        async with await friend.open(node.peer_id, ECHO) as waiting:
            await send_revocations(node, server.peer_id, [ticket.invitation.key])
            with pytest.raises(TransportError):  # only the server knows of the revocation
                await waiting.read_exactly(1)
        with pytest.raises(TransportError):
            await reserve(friend.daemon, server.peer_id)


async def test_a_full_relay_refuses_connections_but_still_takes_reservations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.libp2p.transport._MAX_RELAYED_IN_LITTLE_MEMORY", 0)
    async with (
        transport_in(tmp_path / "relay", relay_service=True, saves_memory=True) as relay,
        transport_in(tmp_path / "a", announce=NOWHERE) as a,
        transport_in(tmp_path / "b") as b,
    ):
        (address,) = await relay.addresses()
        await reserve(a.daemon, await a.dial(address))
        with pytest.raises(PeerUnreachableError):
            await b.dial(f"{address}/p2p-circuit/p2p/{a.peer_id}")
