"""Asks a node for its run with an invitation, as a visitor."""

from protocol.identity import PeerId
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Ticket
from protocol.run.manifest_transfer import fetch_manifest
from protocol.run.private_streams import NotInvitedError
from protocol.simulated.network import MemoryTransport
from tests.bootstrap.stories import key_of
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER


async def refusal(swarm: VirtualSwarm, invited: Ticket | None, *, node: PeerId = ORGANISER.peer_id) -> str:
    """Why a node does not send the manifest to the holder of this invitation; empty if it does."""
    visitor = key_of("visitor")
    async with MemoryTransport(swarm.network, visitor.peer_id) as transport:
        Gate(transport).present(visitor, invited.certify(visitor.peer_id) if invited else None)
        try:
            await fetch_manifest(transport, node)
        except NotInvitedError as error:
            return error.problem
    return ""


def printed_ticket(swarm: VirtualSwarm) -> Ticket:
    return InvitationLink.decode(swarm.events("organiser", "serving")[0]["link"]).ticket
