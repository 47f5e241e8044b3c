"""Nodes whose services run on a simulated network."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from unittest.mock import Mock

from node.status.status_node import StatusNode
from node.swarm.swarm_node import LocalResources
from protocol.run.records import PeerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest
from tests.events import recording
from tests.node.runs import Run
from tests.node.virtual_swarm import Node, neighbourhood
from tests.protocol.samples import record


class SwarmScene:
    """A `StatusNode` on each node. Only the first records its events and uses `folder`."""

    def __init__(self, run: Run, nodes: list[Node], folder: Path | None) -> None:
        self.run, self.nodes = run[0].manifest.run_id, nodes
        self.events, self.recorded = recording()
        self._sequence = 0
        self.swarm_nodes = [self._swarm_node(run[0], node, folder if node is nodes[0] else None) for node in nodes]

    def _swarm_node(self, signed: SignedManifest, node: Node, folder: Path | None) -> StatusNode:
        def own_record(addresses: Sequence[str], verdicts: object) -> PeerRecord:
            self._sequence += 1
            fields = {"run": self.run, "sequence": self._sequence, "sent_at_s": node.transport.network.now_s()}
            return record(node.identity, addresses=list(addresses), **fields)

        events = self.events if node is self.nodes[0] else recording()[0]
        resources = LocalResources(
            identity=node.identity,
            transport=node.transport,
            store=node.store,
            events=events,
            folder=folder or node.folder,
        )
        return StatusNode(signed, resources, announcement=Mock(facts=RunFacts(signed.manifest), record=own_record))

    def named(self, *events: str) -> list[str]:
        """The recorded events with one of these names, in order."""
        return self.recorded.named(*events).names()


@contextlib.asynccontextmanager
async def scene(
    run: Run, tmp_path: Path, num_nodes: int, *, folder: Path | None = None, with_organiser: bool = False
) -> AsyncIterator[SwarmScene]:
    async with (
        neighbourhood(tmp_path, num_nodes, with_organiser=with_organiser) as nodes,
        contextlib.AsyncExitStack() as stack,
    ):
        made = SwarmScene(run, nodes, folder)
        for swarm_node in made.swarm_nodes:
            await stack.enter_async_context(swarm_node.running())
        yield made
