"""Which peers a relay server admits."""

from pathlib import Path

from protocol.identity import Identity
from protocol.run.invitations import Ticket
from protocol.run.relay_users import REVOCATIONS_PROTOCOL, RelayUsers, send_revocations
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.protocol.samples import ORGANISER, RUN, identity, ticket, virtual

PEER = identity(1).peer_id
SECOND = identity(2)


def users_in(folder: Path, *, admits_public: bool = False) -> RelayUsers:
    organisers = [SECOND.peer_id, ORGANISER.peer_id]
    return RelayUsers(organisers, admits_public=admits_public, file=folder / "revoked", unix_time=lambda: 1000.0)


def test_only_valid_invitations_of_the_named_organisers_count_and_public_ones_only_if_allowed(tmp_path: Path) -> None:
    users = users_in(tmp_path)
    public = ticket(kind="public").certify(PEER)
    assert users.problem(ORGANISER.peer_id, None) == users.problem(PEER, ticket().certify(PEER)) == ""
    assert "needs an invitation" in users.problem(PEER, None)
    assert "organiser" in users.problem(PEER, Ticket.issue(identity(3), run=RUN, kind="trusted").certify(PEER))
    assert users.problem(PEER, ticket().certify(identity(3).peer_id)), "the certificate of another peer"
    assert users.problem(PEER, ticket().certify(SECOND.peer_id).delegate(SECOND, to=identity(1))), "a stage peer"
    expired = Ticket.issue(ORGANISER, run=RUN, kind="trusted", expires_at_s=999)
    assert "expired" in users.problem(PEER, expired.certify(PEER))
    assert "public" in users.problem(PEER, public)
    assert users_in(tmp_path, admits_public=True).problem(PEER, public) == ""


@virtual
async def test_an_organiser_revokes_only_its_own_invitations_and_that_outlasts_a_restart(tmp_path: Path) -> None:
    network = MemoryNetwork()
    users = users_in(tmp_path)
    users.admit(PEER, ticket().certify(PEER))
    async with MemoryTransport(network, identity(9).peer_id) as server:
        server.handle(REVOCATIONS_PROTOCOL, users.serve_revocations)

        async def revoke(sender: Identity) -> None:
            async with MemoryTransport(network, sender.peer_id) as transport:
                await send_revocations(transport, server.peer_id, [ticket().invitation.key])

        await revoke(SECOND)
        assert users.member(PEER) is not None
        await revoke(ORGANISER)
        assert users.member(PEER) is None
    assert "revoked" in users_in(tmp_path).problem(PEER, ticket().certify(PEER))
