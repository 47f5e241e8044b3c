"""The objects from which a training peer is put together.

Only the code that builds a peer or runs its loops gets a whole `Session`; pyproject.toml lists it. All other code gets the
objects that it uses.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from node.computing.compute import Compute
from node.events import EventLog
from node.swarm.announcement import Announcement
from node.swarm.progress import Progress
from node.swarm.round_clock import RoundClock
from node.swarm.run_state import RunState
from node.swarm.swarm_node import LocalResources, SwarmNode
from protocol.identity import Identity
from protocol.run.invitations import member_of
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """One peer's participation in one run.

    Args:
        manifest: describes the run.
        node: the peer's heartbeat, directory and blob store.
        compute: runs all work that uses torch.
        run: where the run stands.
        progress: the peer's counters.
        announcement: what the peer tells the swarm about itself.
    """

    manifest: Manifest
    node: SwarmNode
    compute: Compute
    run: RunState
    progress: Progress
    announcement: Announcement

    @classmethod
    def create(
        cls,
        signed: SignedManifest,
        resources: LocalResources,
        *,
        compute: Compute,
        name: str = "",
        node_type: Callable[..., SwarmNode] = SwarmNode,
    ) -> Session:
        """Create the node, the clock and the counters of a peer called `name`."""
        manifest = signed.manifest
        facts = RunFacts(manifest)
        progress = Progress(traffic=resources.transport.traffic)
        member = member_of(resources.identity.peer_id, resources.certificate)
        clock = RoundClock(facts, clock=resources.clock, own=member)
        announcement = Announcement(
            run=manifest.run_id,
            peer=resources.identity.peer_id,
            name=name,
            facts=facts,
            progress=progress,
            certificate=resources.certificate,
            clock=clock,
            unix_time=resources.unix_time,
        )
        node = node_type(signed, resources, announcement=announcement)
        return cls(
            manifest=manifest,
            node=node,
            compute=compute,
            run=RunState(
                node.membership,
                directory=node.directory,
                reputations=node.reputations,
                clock=clock,
                member=member,
                announcement=announcement,
                progress=progress,
            ),
            progress=progress,
            announcement=announcement,
        )

    @property
    def identity(self) -> Identity:
        """The key of this peer."""
        return self.node.resources.identity

    @property
    def events(self) -> EventLog:
        """The event log of this node."""
        return self.node.resources.events

    @property
    def folder(self) -> Path:
        """The folder of the run."""
        return self.node.resources.folder
