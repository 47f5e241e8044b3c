"""Gets a run back from its peers, when the organiser has only the key left.

    manifest, control record, curve   this module
    blobs                             data/blob_repair.py
    approved checkpoint               checkpoints/approval.py
    invitations                       from the peers' certificates, without their secrets (controls.py)

A record that is based on an old one would drop amendments and revocations. So this home signs nothing until it has the
peers' record (`ControlFile.is_awaited`).
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence

from bootstrap.controls import Controls
from node.events import EventLog
from node.peer.find_run import JoinRequest, find_manifest
from node.peer.options import PeerOptions
from node.status.status_node import StatusNode
from node.storage.home import Home
from node.swarm.control_gossip import exchange_control
from protocol.deadlines import LONG_PATIENCE_S, SPREAD_S
from protocol.errors import UserError
from protocol.run.invitation_link import InvitationLink
from protocol.run.private_streams import NotInvitedError
from protocol.run.signed_manifest import SignedManifest
from protocol.wire.transport import Transport

logger = logging.getLogger(__name__)


async def manifest_of_peers(
    home: Home, transport: Transport, *, addresses: Sequence[str], link: InvitationLink | None, events: EventLog
) -> SignedManifest:
    """The manifest of the run at these addresses. Raises UserError if no peer sends it, or it has another organiser."""
    others = tuple(address for address in addresses if not address.endswith(transport.peer_id))
    if not others:
        raise UserError(
            "--peer has only the address of the lost machine; add --peer with the address that `join` prints for a volunteer"
        )
    remedy = "restore the organiser's key into an empty home with: llm-node identity restore FILE --home FOLDER"
    try:
        signed, _ = await find_manifest(transport, JoinRequest(home, others, link, PeerOptions()), events=events)
    except NotInvitedError:
        raise UserError(f"the key in {home.root} is not that of the organiser of that run; {remedy}") from None
    if signed.manifest.organiser != transport.peer_id:
        raise UserError(f"the key in {home.root} is not that of the organiser of {signed.manifest.name}; {remedy}")
    return signed


async def restore_from_peers(node: StatusNode, controls: Controls) -> None:
    """Wait for the newest control record, copy the curve, and allow this home to sign again."""
    facts = node.facts
    if not facts.signed_control:
        addresses = await node.transport.addresses()
        node.events.warn(
            "waiting_for_peers",
            "Waiting for a peer to send the state of this run. Name one with --peer ADDRESS, or let a volunteer "
            f"join again and add --peer {' or '.join(addresses)} to the command. If the run was never published, "
            "leave out --peer, and use the home of `llm-node init` with its folder `prepared`",
            addresses=addresses,
        )

    async def ask_withheld_peers() -> None:
        """Data with possible secrets is withheld until the record shows the agreement, so the directory lacks these peers."""
        await asyncio.gather(
            *(exchange_control(node.transport, peer, facts) for peer in node.membership.withheld_peers)
        )

    async with node.on_heartbeats([ask_withheld_peers]):
        await facts.changes.until(lambda: facts.signed_control)  # the heartbeats fetch it
    if not await _is_confirmed(node):
        logger.warning(
            "no trusted peer has confirmed that the run's state is the newest; check `llm-node amend` and "
            "`llm-node invite --list`, and repeat what is missing"
        )
    has_curve = await node.copy_curve()
    controls.file.keep(facts.signed_control)
    with controls.book() as book:
        book.revoked = list(dict.fromkeys([*facts.control.revoked, *book.revoked]))
    controls.file.set_awaited(False)
    node.events.info(
        "run_restored",
        f"Restored the run from its peers, {'with' if has_curve else 'without'} its curve; downloading its files. "
        "Older checkpoints are lost. Old invitations stay valid, but their links have the old address",
        has_curve=has_curve,
    )


async def _is_confirmed(node: StatusNode) -> bool:
    """Wait until the trusted peers have no newer record than ours. A revoked peer may have sent an old one."""

    def is_newest() -> bool:
        records = node.directory.all_records.values()
        numbers = [r.control_number for r in records if r.is_trusted and r.peer != node.transport.peer_id]
        return bool(numbers) and max(numbers) <= node.facts.control.number

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LONG_PATIENCE_S):
            while await node.facts.changes.until(lambda: not is_newest(), timeout_s=SPREAD_S):
                await node.facts.changes.until(is_newest)
            return True
    return False
