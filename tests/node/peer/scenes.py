"""A peer that looks for its run among other nodes."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from node.join import _remember_run
from node.peer.find_run import JoinRequest, enter_run
from node.peer.options import PeerOptions
from node.storage.home import Home
from node.swarm.control_gossip import ControlGossip
from protocol.discovery.directory import Directory
from protocol.run.control import Control, pack_control
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Certificate
from protocol.run.manifest_transfer import publish_manifest
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest
from tests.events import recording
from tests.node.virtual_swarm import Node, neighbourhood
from tests.protocol.samples import ORGANISER, ticket


class JoinScene:
    """The tested peer with its home, a volunteer's node, and the bootstrap node."""

    def __init__(self, nodes: list[Node], addresses: list[str], home: Home) -> None:
        self.own, self.volunteer, self.organiser = nodes
        _, self.at_volunteer, self.at_organiser = addresses
        self.home = home
        self.events, self.recorded = recording()
        self.certificate: Certificate | None = None
        """The one with which the tested peer has entered a run last."""

    def serve(self, node: Node, signed: SignedManifest, **fields: Any) -> None:
        """Let a node be part of this run, and refuse strangers as a real node does. `fields` are those of its control record."""
        transport = node.transport
        membership = Membership(RunFacts(signed.manifest), unix_time=transport.network.now_s)
        if fields:
            control = Control(run=membership.facts.run, number=1, **fields)
            membership.facts.update(pack_control(control, ORGANISER))
        Gate(transport, membership)
        publish_manifest(transport, signed)
        directory = Directory(dht=transport.dht, identity=node.identity, run=membership.facts.run)
        ControlGossip(
            membership.facts, transport=transport, directory=directory, events=self.events, folder=node.folder
        )

    def present(self, certificate: Certificate | None) -> None:
        Gate(self.own.transport).present(self.own.identity, certificate)

    def crash(self, node: Node) -> None:
        node.transport.network.crash(node.peer)

    async def join(self, *addresses: str, link: InvitationLink | None = None, **options: Any) -> SignedManifest:
        """The run that `llm-node join` enters. `options` are those of PeerOptions."""
        given = (*addresses, *(() if link is None else link.addresses))
        request = JoinRequest(self.home, given, link, PeerOptions(**options))
        self.present(next(iter(request.certificates(self.own.peer)), None))
        signed, self.certificate = await enter_run(self.own.transport, request, events=self.events)
        _remember_run(self.home, signed, given)
        return signed


@contextlib.asynccontextmanager
async def joining(folder: Path) -> AsyncIterator[JoinScene]:
    async with neighbourhood(folder, 3, with_organiser=True) as nodes:
        yield JoinScene(nodes, [(await node.transport.addresses())[0] for node in nodes], Home.at(folder / "home"))


def link_to(signed: SignedManifest, *addresses: str) -> InvitationLink:
    """A link with a trusted invitation."""
    return InvitationLink(run=signed.manifest.run_id, addresses=addresses, ticket=ticket())
