"""Copies of the stages' weights on other nodes: the whole model is assembled from them, and lost stages are rebuilt."""

import asyncio
import errno
import itertools
import os
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
import torch

from model.formats.weights import encode_weights, initialise
from model.transformer import Transformer
from node.events.log import EventLog
from node.pipeline.trainer import StageTrainer
from node.results.trained_model import TrainedModel
from node.state.archive import (
    STATE_PROTOCOL,
    StageArchive,
    StageRebuilder,
    StateReply,
    StateRequest,
    assemble,
    mean_of_neighbours,
    possible_round,
)
from node.swarm.service import Resources
from protocol.blob_transfer import serve_blobs
from protocol.blobs import BlobStore
from protocol.directory import Directory, PeerRecord, SnapshotRef
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.simulated.network import MemoryNetwork, MemoryTransport, run_virtual
from protocol.transport import Stream
from protocol.wire import read_message, write_message
from tests.node.pipeline.stages import FixedView, identity, peer_id, record, staged_manifest
from tests.node.virtual_swarm import VirtualCompute

MANIFEST = staged_manifest(3)


def publish(store: BlobStore, stage: int, *, round: int, value: float | None = None, data: bytes = b"") -> PeerRecord:
    """Put a snapshot of a stage into the store, and return the record of a peer that lists it.

    Args:
        value: of all weights; by default they are the initial ones.
        data: replaces the content of the snapshot.
    """
    trainer = StageTrainer(MANIFEST, stage=stage)
    if value is not None:
        trainer.replica.base.fill_(value)
    data = data or trainer.snapshot()
    ref = SnapshotRef(round=round, root=store.put(data))
    return record(stage + 1, stage, run=MANIFEST.run_id, round=round + 1, snapshots=[ref])


def archive(
    store: BlobStore, folder: Path, records: Sequence[PeerRecord], *, stages: Sequence[int] | None = None
) -> tuple[StageArchive, list[tuple[str, int | None]]]:
    """Create an archive and let it collect the snapshots in these records.

    Returns:
        The archive, and its events with the stage of each.
    """
    events, emitted = EventLog(), list[tuple[str, int | None]]()
    events.listen(lambda event, fields: emitted.append((event, fields.get("stage"))))
    transport = MemoryTransport(MemoryNetwork(), peer_id(9))
    resources = Resources(identity=identity(9), transport=transport, store=store, events=events, folder=folder)
    made = StageArchive(MANIFEST, resources, cast(Directory, FixedView(*records)), stages=stages)
    asyncio.run(made.look())
    return made, emitted


def kept(store: BlobStore, *records: PeerRecord) -> list[bool]:
    """Whether the store still has these snapshots."""
    return [store.has(BlobId(each.snapshots[0].root)) for each in records]


def test_the_whole_model_is_assembled_from_copies_of_its_stages(store: BlobStore, tmp_path: Path) -> None:
    archive(store, tmp_path, [publish(store, stage, round=4 + stage) for stage in range(3)])
    weights, round = assemble(MANIFEST, tmp_path, store)
    whole = Transformer(MANIFEST.model)
    initialise(whole, MANIFEST.initial_state.seed)
    assert round == 4
    assert weights.keys() == dict(whole.named_parameters()).keys()
    assert all(torch.equal(weights[name], parameter) for name, parameter in whole.named_parameters())


def test_the_trained_model_can_compute_without_some_stages() -> None:
    whole = Transformer(MANIFEST.model)
    initialise(whole, MANIFEST.initial_state.seed)
    tokenizer: Any = None
    trained = TrainedModel(manifest=MANIFEST, model=whole, tokenizer=tokenizer, tokenizer_json=b"", round=1)
    tokens = torch.tensor([[3, 1, 4, 1, 5]])
    complete = whole.logits(tokens)
    trained.omit_stages([2])
    first, second = (StageTrainer(MANIFEST, stage=stage).worker.stage for stage in range(2))
    hidden = second(first(first.embed(tokens)))
    torch.testing.assert_close(whole.logits(tokens), whole.model.norm(hidden) @ whole.head_weight.t())
    assert not torch.allclose(complete, whole.logits(tokens), atol=1e-4)
    for wrong in (0, 3, -1):
        with pytest.raises(UserError, match=f"cannot skip stage {wrong} of tiny; choose from 1 to 2"):
            trained.omit_stages([wrong])


def test_a_newer_copy_replaces_the_older_one_also_after_a_restart(store: BlobStore, tmp_path: Path) -> None:
    old, new = publish(store, 1, round=3), publish(store, 1, round=8, value=1.0)
    assert archive(store, tmp_path, [old])[1] == [("stage_archived", 1)]
    assert archive(store, tmp_path, [old])[1] == []
    assert archive(store, tmp_path, [new])[1] == [("stage_archived", 1)]
    assert kept(store, old, new) == [False, True]
    with pytest.raises(UserError, match="stage 0, 2 of tiny is not in this home"):
        assemble(MANIFEST, tmp_path, store)


def test_a_snapshot_of_a_future_round_is_ignored_or_soon_replaced(store: BlobStore, tmp_path: Path) -> None:
    others = [publish(store, stage, round=4) for stage in (0, 1)]
    liar = publish(store, 2, round=10**9 - 1, value=1.0)
    assert archive(store, tmp_path, [*others, liar])[1] == [("stage_archived", 0), ("stage_archived", 1)]
    assert archive(store, tmp_path, [liar])[1] == [("stage_archived", 2)], "no other peer contradicts it"
    assert archive(store, tmp_path, [*others, publish(store, 2, round=4)])[1] == [("stage_archived", 2)]


def test_refusing_a_snapshot_does_not_delete_a_blob_that_was_there_before(store: BlobStore, tmp_path: Path) -> None:
    other = publish(store, 1, round=3, data=encode_weights({"x": torch.zeros(3)}))
    assert archive(store, tmp_path, [other])[1] == [("state_refused", None)]
    assert kept(store, other) == [True], "this node may need the blob for something else"


@pytest.mark.parametrize("num_replacements", [1, 5])
def test_the_model_can_be_assembled_while_a_bootstrap_node_replaces_the_copies(
    store: BlobStore, tmp_path: Path, num_replacements: int
) -> None:
    """All copies are replaced each time before one of the first few is opened."""
    rounds = iter(range(1, num_replacements + 2))

    class ReplacedStore(BlobStore):
        def path(self, blob: BlobId) -> Path:
            for round in itertools.islice(rounds, 1):
                archive(store, tmp_path, [publish(store, stage, round=round, value=round) for stage in range(3)])
            return super().path(blob)

    ReplacedStore(store.root).path(BlobId("0" * 64))
    weights, round = assemble(MANIFEST, tmp_path, ReplacedStore(store.root))
    assert {float(value) for tensor in weights.values() for value in tensor.flatten()} == {float(round)}


def test_if_the_list_of_copies_cannot_be_written_the_old_copies_stay(
    store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, old)
    newer = publish(store, 1, round=5, value=1.0)
    with monkeypatch.context() as patch:
        patch.setattr("node.state.archive.write_durably", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
        assert ("disk_error", None) in archive(store, tmp_path, [newer])[1]
    assert assemble(MANIFEST, tmp_path, store)[1] == 4


def test_the_end_of_a_disk_error_is_reported(store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = mock.Mock(side_effect=[OSError(errno.ENOSPC, "full"), None, None])
    monkeypatch.setattr("node.state.archive.write_durably", write)
    _, emitted = archive(store, tmp_path, [publish(store, stage, round=4) for stage in range(3)])
    assert [event for event, _ in emitted if event.startswith("disk")] == ["disk_error", "disk_recovered"]


def test_a_missing_copy_is_reported(store: BlobStore, tmp_path: Path) -> None:
    records = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, records)
    store.remove(BlobId(records[1].snapshots[0].root))
    with pytest.raises(UserError, match=r"is not in .*; fetch it first"):
        assemble(MANIFEST, tmp_path, store)


def test_a_peer_that_moves_to_another_stage_deletes_copies_that_it_no_longer_needs(
    store: BlobStore, tmp_path: Path
) -> None:
    """The peer had copies of all stages. Now it trains stage 1 and has a copy of stage 2."""
    records = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, records, stages=[0, 1, 2])
    moved, _ = archive(store, tmp_path, records, stages=[2])
    moved.drop_others(in_use={records[1].snapshots[0].root})
    assert kept(store, *records) == [False, True, True]


def test_a_peer_does_not_delete_the_copies_of_a_bootstrap_node_with_the_same_home(
    store: BlobStore, tmp_path: Path
) -> None:
    records = [publish(store, stage, round=4) for stage in range(3)]
    archive(store, tmp_path, records)
    for stages in ([1], [2]):
        archive(store, tmp_path, records, stages=stages)[0].drop_others(in_use=set())
    assert assemble(MANIFEST, tmp_path, store)[1] == 4


# ---- rebuilding a lost stage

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


def test_the_organiser_knows_which_rounds_a_run_cannot_have_reached(tmp_path: Path) -> None:
    store, round_s = BlobStore(tmp_path), MANIFEST.sync.round_s
    tokenizer = store.path(MANIFEST.tokenizer_blob)
    tokenizer.touch()
    os.utime(tokenizer, (0, 1000))
    assert possible_round(MANIFEST, mock.Mock(store=store, unix_time=lambda: 1000 + 5 * round_s)) == 6
