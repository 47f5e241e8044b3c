"""A tested peer among nodes that offer snapshots."""

import contextlib
from collections.abc import AsyncIterator, Collection
from pathlib import Path
from typing import Any

from model.formats.weights import encode_weights
from node.checkpoints.available_snapshots import AvailableSnapshots
from node.checkpoints.catching_up import CatchUp
from node.checkpoints.joining import Joining
from node.checkpoints.own_checkpoints import Checkpoints
from node.checkpoints.sharing import Sharing
from node.checkpoints.snapshots import Snapshots
from node.learners.full_model_learner import FullModelLearner
from protocol.discovery.directory import Directory
from protocol.run.control import Approved, pack_control
from protocol.run.records import PeerRecord, SnapshotRef
from protocol.run.run_end import ended_with
from tests.events import recording
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import Node, neighbourhood, session_of
from tests.protocol.samples import ORGANISER, as_role, record, ticket


class SyncScene:
    """Node 0 is the tested peer. The others have the snapshots and publish the records that a test gives them."""

    def __init__(self, run: Run, learner: FullModelLearner, nodes: list[Node], folder: Path) -> None:
        self.learner, self.nodes, self.folder = learner, nodes, folder
        self.events, self.recorded = recording()
        self.manifest = run[0].manifest
        session = self.session = session_of(run[0], nodes[0], self.events, folder=folder)
        self.progress = self.session.progress
        learner.compute = session.compute
        offers = AvailableSnapshots(session.run)
        self.snapshots = Snapshots(learner, offers=offers, node=session.node, announcement=session.announcement)
        self.sharing = Sharing(
            self.snapshots, progress=session.progress, announcement=session.announcement, events=session.events
        )
        self.catch_up = CatchUp(self.snapshots, events=session.events)
        self._sequence = 0

    async def publish(
        self,
        offers: dict[int, list[SnapshotRef]],
        *,
        round: int = 8,
        public: Collection[int] = (),
        role: type[PeerRecord] | None = None,
        **changes: Any,
    ) -> None:
        """Publish new records of other trainers. `offers` holds the snapshots that each lists, by its node number. The
        nodes in `public` have a public invitation."""
        self._sequence += 1
        for number, refs in offers.items():
            node = self.nodes[number]
            directory = Directory(dht=node.transport.dht, identity=node.identity, run=self.manifest.run_id)
            fields = {"sequence": self._sequence, "sent_at_s": node.transport.network.now_s()} | changes
            if number in public:
                fields["certificate"] = ticket("anyone", kind="public", run=self.manifest.run_id).certify(node.peer)
            own = record(node.identity, run=self.manifest.run_id, round=round, snapshots=refs, **fields)
            assert await directory.publish(as_role(role, own) if role else own)

    async def offer(self, offers: dict[int, list[SnapshotRef]], **options: Any) -> None:
        """`publish`, and let the tested peer store copies."""
        await self.publish(offers, **options)
        await self.session.node.directory.refresh()
        await self.sharing.keep_copies()

    def approve(self, ref: SnapshotRef, *, is_final: bool = False) -> None:
        """Give the tested peer a control record that approves this snapshot."""
        old = self.session.run.facts.control
        new = old.model_copy(update={"number": old.number + 1, "approved": Approved(parts=[ref], loss=None)})
        if is_final:
            new = ended_with(new, Approved(parts=[ref], loss=None), num_rounds=ref.round, num_units=0)
        assert self.session.node.facts.update(pack_control(new, ORGANISER))

    async def start(self, *, is_organisers_own: bool = False) -> int | None:
        """Start the tested peer."""
        checkpoints = Checkpoints(
            self.folder / "checkpoints",
            facts=self.session.run.facts,
            compute=self.session.compute,
            events=self.events,
        )
        joining = Joining(
            self.snapshots,
            checkpoints,
            announcement=self.session.announcement,
            events=self.events,
            is_organisers_own=is_organisers_own,
        )
        return (await joining.start()).resumed_round

    def weights(self, factor: float) -> bytes:
        """A snapshot of the tested peer's weights times `factor`. With a large factor, the loss is bad."""
        own = self.learner.flat.views(self.learner.state.replica.base)
        return encode_weights({name: view * factor for name, view in own.items()})

    def named(self, event: str) -> list[dict[str, object]]:
        return self.recorded.fields(event)


@contextlib.asynccontextmanager
async def among(run: Run, learner: FullModelLearner, folder: Path, num_nodes: int) -> AsyncIterator[SyncScene]:
    async with neighbourhood(folder, num_nodes) as nodes:
        yield SyncScene(changed(run, sync__total_rounds=0), learner, nodes, folder)
