"""A stage that has lost all its peers is rebuilt."""

import math
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch

from node.events import EventLog
from node.pipeline.rebuild import StageRebuilder, mean_of_neighbours
from node.pipeline.stage_backup import STATE_PROTOCOL, StageBackup, StateReply, StateRequest
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import serve_blobs
from protocol.discovery.directory import Directory
from protocol.errors import TransportError
from protocol.identity import BlobId
from protocol.run.records import SnapshotRef
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import Stream
from tests.node.learners.learners import stage_learner
from tests.node.pipeline.records import FixedView, identity, on_machine, peer_id, record
from tests.node.pipeline.stage_backups import CONTROL, MANIFEST, back_up, publish
from tests.node.virtual_swarm import VirtualCompute

LOST, SWARM_ROUND = 1, 30


class StageScene:
    """Stage 1 has lost all its peers, and peer 8 on machine 9 rebuilds it. Peers 1 to 4 train the stages 0 and 2.

    `kept` holds the copies of stage 1 that these peers have.
    """

    def __init__(self, folder: Path) -> None:
        self.own_store, self.others, self.folder = BlobStore(folder / "own"), BlobStore(folder / "others"), folder
        self.learner = stage_learner(MANIFEST, stage=LOST)
        self.kept: dict[int, SnapshotRef] = {}
        self.published: list[list[SnapshotRef]] = []
        """The snapshots that the peers of stage 0 list, for each time that the directory is read."""

    def copy(self, value: float, *, round: int) -> SnapshotRef:
        """A snapshot of stage 1 in which all weights are `value`."""
        return publish(self.others, LOST, round=round, value=value).snapshots[0]

    def rebuilt_from(self, *, newer_than: int | None = None) -> float | None:
        """Rebuild the stage. Returns the value of its new weights, or None if they have not changed."""
        before = self.learner.state.replica.base.clone()
        run_virtual(self._rebuild(newer_than))
        after = self.learner.state.replica.base
        return None if torch.equal(before, after) else float(after[0])

    async def _rebuild(self, newer_than: int | None) -> None:
        network = MemoryNetwork()
        async with AsyncExitStack() as stack:
            for number in range(1, 5):
                transport = await stack.enter_async_context(MemoryTransport(network, peer_id(number)))
                serve_blobs(transport, self.others)
                transport.handle(STATE_PROTOCOL, self._serve(number))
            machine, own = [await stack.enter_async_context(MemoryTransport(network, peer_id(n))) for n in (9, 8)]
            of_machine = LocalResources(
                identity=identity(9), transport=machine, store=self.own_store, events=EventLog(), folder=self.folder
            )
            serve_blobs(machine, self.own_store)
            StageBackup(MANIFEST, of_machine, cast(Directory, FixedView()), control=lambda: CONTROL)
            resources = LocalResources(
                identity=identity(8),
                certificate=on_machine(9),
                transport=own,
                store=BlobStore(self.folder / "stage" / "blobs"),
                events=EventLog(),
                folder=self.folder / "stage",
            )
            records = [record(n, 2 * (n > 2), run=MANIFEST.run_id, round=SWARM_ROUND) for n in range(1, 5)]
            records.append(record(9, None, role="machine", state="serving"))
            view = FixedView(*records)
            view.published = iter(self.published)
            run: Any = SimpleNamespace(
                manifest=MANIFEST,
                peer=peer_id(8),
                directory=view,
                facts=SimpleNamespace(control=CONTROL),
                round_of=lambda _: SWARM_ROUND,
                replace_ledger=lambda _: None,
            )
            compute = VirtualCompute(seconds_per_call=0.0)
            await StageRebuilder(
                self.learner.state, run=run, resources=resources, compute=compute, stage=self.learner.stage
            ).rebuild(newer_than=newer_than)

    def _serve(self, number: int) -> Any:
        async def serve(stream: Stream) -> None:
            await read_message(stream, StateRequest)
            await write_message(stream, StateReply(kept=self.kept.get(number)))

        return serve


@pytest.fixture
def scene(tmp_path: Path) -> StageScene:
    return StageScene(tmp_path)


def test_the_newest_copy_is_used(scene: StageScene) -> None:
    old, new = scene.copy(1.0, round=6), scene.copy(2.0, round=8)
    scene.kept = {1: old, 2: old, 3: new}
    assert scene.rebuilt_from() == 2.0


def test_a_copy_that_is_not_delivered_is_not_replaced_by_untrained_weights(scene: StageScene) -> None:
    scene.kept = {1: scene.copy(1.0, round=28)}
    scene.others.remove(BlobId(scene.kept[1].root))
    with pytest.raises(TransportError, match="backup could not be downloaded"):
        scene.rebuilt_from()


def test_if_the_newest_copy_is_invalid_an_older_one_is_used(scene: StageScene) -> None:
    scene.kept = {1: scene.copy(1.0, round=28), 2: scene.copy(math.nan, round=30)}
    assert scene.rebuilt_from() == 1.0


@pytest.mark.parametrize(("round", "expected"), [(30, 1.0), (28, 2.0)])
def test_the_copy_on_the_own_disk_is_used_if_it_is_the_newest(scene: StageScene, round: int, expected: float) -> None:
    scene.kept = {1: scene.copy(2.0, round=29)}
    back_up(scene.own_store, scene.folder, [publish(scene.own_store, LOST, round=round, value=1.0)], donor=scene.others)
    assert scene.rebuilt_from() == expected


def test_without_any_copy_the_initial_weights_are_used(scene: StageScene) -> None:
    assert scene.rebuilt_from() is None


@pytest.mark.parametrize(("checkpoint", "expected"), [(27, 1.0), (28, None)])
def test_a_checkpoint_is_replaced_only_by_a_later_copy(
    scene: StageScene, checkpoint: int, expected: float | None
) -> None:
    scene.kept = {1: scene.copy(1.0, round=28)}
    assert scene.rebuilt_from(newer_than=checkpoint) == expected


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
