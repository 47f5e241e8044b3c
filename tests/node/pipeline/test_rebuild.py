"""A stage that has lost all its peers is rebuilt."""

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import torch

from node.events.log import EventLog
from node.pipeline.rebuild import StageRebuilder, mean_of_neighbours
from node.pipeline.trainer import StageTrainer
from node.state.archive import STATE_PROTOCOL, StateReply, StateRequest
from node.swarm.service import Resources
from protocol.blob_transfer import serve_blobs
from protocol.blobs import BlobStore
from protocol.identity import BlobId
from protocol.records import PeerRecord, SnapshotRef
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.transport import Stream
from protocol.wire import read_message, write_message
from tests.node.pipeline.records import FixedView, identity, peer_id, record
from tests.node.state.archives import MANIFEST, archive, publish
from tests.node.virtual_swarm import VirtualCompute

LOST, SWARM_ROUND = 1, 30


class StageScene:
    """Stage 1 has lost all its peers, and peer 9 rebuilds it. Peers 1 to 4 train the stages 0 and 2.

    `kept` holds the copies of stage 1 that these peers have.
    """

    def __init__(self, folder: Path) -> None:
        self.own_store, self.others, self._folder = BlobStore(folder / "own"), BlobStore(folder / "others"), folder
        self.trainer = StageTrainer(MANIFEST, stage=LOST)
        self.kept: dict[int, SnapshotRef] = {}
        self.departed: list[PeerRecord] = []
        self.published: list[list[SnapshotRef]] = []
        """The snapshots that the peers of stage 0 list, for each time that the directory is read."""

    def copy(self, value: float, *, round: int, store: BlobStore | None = None) -> SnapshotRef:
        """A snapshot of stage 1 in which all weights are `value`."""
        return publish(store or self.others, LOST, round=round, value=value).snapshots[0]

    def lose(self, *numbers: int, ref: SnapshotRef, stage: int = LOST, **fields: str) -> None:
        """Add peers that have left and had listed this snapshot in their last records."""
        for number in numbers:
            last = record(number, stage, run=MANIFEST.run_id, round=SWARM_ROUND, snapshots=[ref])
            self.departed.append(last.model_copy(update=fields))

    def rebuilt_from(self, *, newer_than: int | None = None) -> float | None:
        """Rebuild the stage. Returns the value of its new weights, or None if they have not changed."""
        before = self.trainer.replica.base.clone()
        run_virtual(self._rebuild(newer_than))
        after = self.trainer.replica.base
        return None if torch.equal(before, after) else float(after[0])

    async def _rebuild(self, newer_than: int | None) -> None:
        network = MemoryNetwork()
        async with AsyncExitStack() as stack:
            for number in range(1, 5):
                transport = await stack.enter_async_context(MemoryTransport(network, peer_id(number)))
                serve_blobs(transport, self.others)
                transport.handle(STATE_PROTOCOL, self._serve(number))
            own = await stack.enter_async_context(MemoryTransport(network, peer_id(9)))
            resources = Resources(identity=identity(9), transport=own, store=self.own_store, events=EventLog())
            records = [record(n, 2 * (n > 2), run=MANIFEST.run_id, round=SWARM_ROUND) for n in range(1, 5)]
            service: Any = type("Side", (), {"resources": resources})()
            service.directory = view = FixedView(*records, departed=self.departed)
            view.published = iter(self.published)
            session: Any = type("Session", (), {"manifest": MANIFEST, "service": service, "folder": self._folder})()
            session.compute, session.events = VirtualCompute(seconds_per_call=0.0), resources.events
            await StageRebuilder(session, self.trainer).rebuild(
                newer_than=newer_than, has_checkpoint=newer_than is not None
            )

    def _serve(self, number: int) -> Any:
        async def serve(stream: Stream) -> None:
            await read_message(stream, StateRequest)
            await write_message(stream, StateReply(kept=self.kept.get(number)))

        return serve


@pytest.fixture
def scene(tmp_path: Path) -> StageScene:
    return StageScene(tmp_path)


@pytest.mark.parametrize("state", ["training", "leaving"])
def test_a_copy_that_the_lost_peers_had_listed_is_preferred_to_other_copies(scene: StageScene, state: str) -> None:
    honest, forged = scene.copy(1.0, round=28), scene.copy(2.0, round=30)
    scene.kept = {1: honest, 2: forged, 3: forged}
    scene.lose(5, 6, ref=honest, state=state)
    assert scene.rebuilt_from() == 1.0


@pytest.mark.parametrize(
    "forgers", [{}, {"stage": 2}, {"role": "bootstrap"}, {"state": "joining"}, {"state": "serving"}], ids=str
)
def test_records_of_peers_that_did_not_train_the_stage_and_of_a_single_peer_do_not_count(
    scene: StageScene, forgers: dict[str, Any]
) -> None:
    honest, forged = scene.copy(1.0, round=28), scene.copy(2.0, round=30)
    scene.kept = {1: honest, 2: forged, 3: forged}
    scene.lose(5, 6, ref=honest)
    scene.lose(*((7, 8, 10) if forgers else (7,)), ref=forged, **forgers)
    assert scene.rebuilt_from() == 1.0


def test_without_records_of_the_lost_peers_a_copy_that_several_peers_have_is_preferred(scene: StageScene) -> None:
    several, one, future = (scene.copy(value, round=round) for value, round in ((1.0, 6), (2.0, 8), (3.0, 99)))
    scene.kept = {1: several, 2: several, 3: one, 4: future}
    assert scene.rebuilt_from() == 1.0


@pytest.mark.parametrize(("round", "expected"), [(28, 1.0), (7, 2.0)])
def test_a_recent_copy_on_the_own_disk_is_preferred_to_copies_of_others(
    scene: StageScene, round: int, expected: float
) -> None:
    offered = scene.copy(2.0, round=29)
    scene.kept = {1: offered, 2: offered}
    archive(scene.own_store, scene._folder, [publish(scene.own_store, LOST, round=round, value=1.0)], stages=[LOST])
    assert scene.rebuilt_from() == expected


def test_without_any_copy_the_initial_weights_are_used(scene: StageScene) -> None:
    assert scene.rebuilt_from() is None


@pytest.mark.parametrize(("checkpoint", "expected"), [(27, 1.0), (28, None)])
def test_a_checkpoint_is_replaced_only_by_a_later_copy_that_two_lost_peers_had_listed(
    scene: StageScene, checkpoint: int, expected: float | None
) -> None:
    listed, forged = scene.copy(1.0, round=28), scene.copy(2.0, round=30)
    scene.kept = {1: listed, 2: forged, 3: forged}
    scene.lose(5, 6, ref=listed)
    assert scene.rebuilt_from(newer_than=checkpoint) == expected
    scene.departed = []
    scene.lose(7, ref=forged)
    assert scene.rebuilt_from(newer_than=checkpoint) is None, "the record of a single peer may be false"


def test_if_a_neighbouring_stage_replaces_its_snapshot_during_the_download_the_new_one_counts(
    scene: StageScene,
) -> None:
    gone, there = (publish(scene.others, 0, round=round, value=value) for round, value in ((28, 2.0), (30, 3.0)))
    scene.others.remove(BlobId(gone.snapshots[0].root))
    scene.published = [gone.snapshots, there.snapshots]
    assert scene.rebuilt_from() == 3.0


def test_the_layers_of_a_stage_without_any_copy_are_the_mean_of_neighbouring_layers() -> None:
    def weights(*layers: int) -> dict[str, torch.Tensor]:
        return {f"model.layers.{layer}.mlp.weight": torch.full((2,), float(layer)) for layer in layers}

    own = weights(2, 3) | {"model.norm.weight": torch.tensor([7.0])}
    found = mean_of_neighbours(own, [weights(0, 1) | {"model.norm.weight": torch.zeros(1)}, weights(4)], range(2, 4))
    assert [float(each[0]) for each in found.values()] == [2.0, 2.5, 7.0]
