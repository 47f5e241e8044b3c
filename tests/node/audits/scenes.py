"""Single parts of public peers and of their auditors. The tests pass the records on, so no heartbeat runs."""

import contextlib
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

from node.swarm.session import Session
from node.swarm.swarm_node import LocalResources
from protocol.discovery.directory import Directory
from protocol.identity import PeerId
from protocol.run.records import Commitment, PeerRecord
from tests.events import recording
from tests.node.runs import Run
from tests.node.virtual_swarm import Node, VirtualCompute, neighbourhood
from tests.protocol.samples import ticket


class AuditScene:
    """Two trusted nodes and a volunteer. Each has all blobs of the run, and sees the records in `trainers`."""

    def __init__(self, run: Run, nodes: list[Node]) -> None:
        self.signed, self._blobs = run
        self.manifest = self.signed.manifest
        self.events, self.recorded = recording()
        self.trainers: dict[PeerId, PeerRecord] = {}
        self.trusted, self.other = (self._session(node, is_trusted=True) for node in nodes[:2])
        self.volunteer = self._session(nodes[2], is_trusted=False)
        self.peer = nodes[2].peer

    def publish(self, **commitment: Any) -> None:
        """Show the volunteer's record, with this commitment if one is given."""
        if commitment:
            self.volunteer.announcement.commitment = Commitment(**{"proof": "ff" * 32, **commitment})
        self.trainers[self.peer] = self.volunteer.announcement.record([])

    def _session(self, node: Node, *, is_trusted: bool) -> Session:
        shutil.copytree(self._blobs.root, node.store.root, dirs_exist_ok=True)
        invited = ticket() if is_trusted else ticket("forum", kind="public", run=self.manifest.run_id)
        resources = LocalResources(
            identity=node.identity,
            certificate=invited.certify(node.peer),
            transport=node.transport,
            store=node.store,
            events=self.events,
            folder=node.folder,
            clock=node.transport.network.new_clock(),
        )
        session = Session.create(self.signed, resources, compute=VirtualCompute(seconds_per_call=0.0))
        session.announcement.state = "training"
        return session


@contextlib.asynccontextmanager
async def audit_scene(run: Run, folder: Path) -> AsyncIterator[AuditScene]:
    async with neighbourhood(folder, 3) as nodes:
        scene = AuditScene(run, nodes)
        with patch.object(Directory, "trainers", scene.trainers):
            yield scene
