"""How a new peer gets the current weights, and which snapshots are refused."""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from model.formats.checkpoint import save_checkpoint
from model.formats.weights import encode_weights
from node.state.snapshots import (
    NUM_KEEPERS,
    NUM_KEPT,
    NUM_VOTES,
    Checkpoints,
    SnapshotStore,
    StateSync,
    choose_snapshots,
    drawn_order,
)
from node.training.trainer import Trainer
from protocol.blobs import LEAF_BYTES, BlobStore, LeafList
from protocol.directory import Directory, SnapshotRef
from protocol.errors import TransportError, UserError
from protocol.identity import BlobId, RunId
from protocol.manifest import SignedManifest
from protocol.simulated.network import LinkSpec
from tests.node.runs import ORGANISER, Run, changed
from tests.node.virtual_swarm import Node, neighbourhood, recording, reference, session_of, trainers
from tests.protocol.samples import RUN, identity, record, set_link, virtual

OLD = SnapshotRef(round=4, root="a" * 64)
NEW = SnapshotRef(round=8, root="b" * 64)
LIE = SnapshotRef(round=10**9, root="f" * 64)


# ---- choosing a snapshot


@pytest.mark.parametrize("num_honest", [3, 8])
@pytest.mark.parametrize("num_liars", [1, 2])
@pytest.mark.parametrize("num_copies", [0, 1, 3])
def test_snapshots_with_too_few_votes_are_never_chosen(num_honest: int, num_liars: int, num_copies: int) -> None:
    offers = {number: [NEW] if number < num_copies else [] for number in range(num_honest)}
    offers |= {100 + number: [LIE, LIE] for number in range(num_liars)}
    assert num_liars < NUM_VOTES
    assert [each.ref for each in choose_snapshots(trainers(offers))] == ([NEW] if num_copies == 3 else [])


def test_votes_for_the_same_weights_with_another_round_do_not_count() -> None:
    lie = NEW.model_copy(update={"round": 10**9})
    offers = {0: [NEW], 1: [NEW], 2: [NEW], 3: [lie]}
    assert [each.ref for each in choose_snapshots(trainers(offers))] == [NEW]


def test_with_few_trainers_a_snapshot_needs_a_majority() -> None:
    assert choose_snapshots({}) == []
    assert [each.ref for each in choose_snapshots(trainers({0: [NEW]}))] == [NEW]
    assert choose_snapshots(trainers({0: [NEW], 1: []})) == []
    assert [each.ref for each in choose_snapshots(trainers({0: [NEW], 1: [NEW], 2: [LIE]}))] == [NEW]


def test_the_newest_snapshot_with_enough_votes_comes_first() -> None:
    records = list(trainers({number: [OLD, NEW] for number in range(6)}).items())
    random.Random(0).shuffle(records)
    assert [each.ref for each in choose_snapshots(dict(records))] == [NEW, OLD]


def test_all_peers_publish_snapshots_about_equally_often() -> None:
    peers = [identity(number).peer_id for number in range(12)]
    firsts = Counter(drawn_order(RunId(RUN), round, peers)[0] for round in range(1200))
    assert set(firsts) == set(peers)
    assert max(firsts.values()) < 2 * 100


# ---- starting


class SyncScene:
    """Node 0 is the tested peer. The others have the snapshots and publish the records that a test gives them."""

    def __init__(self, run: Run, trainer: Trainer, nodes: list[Node], folder: Path) -> None:
        self.trainer, self.nodes, self.folder = trainer, nodes, folder
        self.events, self.recorded = recording()
        self.manifest = run[0].manifest
        self.session = session_of(run[0], nodes[0], self.events, folder=folder)
        self.progress = self.session.progress
        self.state = StateSync(self.session, trainer=trainer, view=self.session.service.directory)
        self._sequence = 0

    async def publish(
        self, offers: dict[int, list[SnapshotRef]], *, round: int = 8, level: int = 0, **changes: str
    ) -> None:
        """Publish new records of other trainers. `offers` holds the snapshots that each lists, by its node number."""
        self._sequence += 1
        for number, refs in offers.items():
            node = self.nodes[number]
            directory = Directory(dht=node.transport.dht, identity=node.identity, run=self.manifest.run_id)
            directory.level = level
            fields = {"sequence": self._sequence, "sent_at_s": node.transport.network.now_s()} | changes
            own = record(node.identity, run=self.manifest.run_id, round=round, snapshots=refs, **fields)
            assert await directory.publish(own)

    async def offer(self, offers: dict[int, list[SnapshotRef]], **options: Any) -> None:
        """`publish`, and let the tested peer store copies."""
        await self.publish(offers, **options)
        await self.session.service.directory.refresh()
        await self.state.keep_copies()

    async def start(self) -> int | None:
        """Start the tested peer."""
        checkpoints = Checkpoints(self.folder / "checkpoints", compute=self.session.compute, events=self.events)
        return await self.state.start(checkpoints)

    def weights(self, factor: float) -> bytes:
        """A snapshot of the tested peer's weights times `factor`. With a large factor, the loss is bad."""
        own = self.trainer.flat.views(self.trainer.replica.base)
        return encode_weights({name: view * factor for name, view in own.items()})

    def named(self, event: str) -> list[dict[str, object]]:
        return [fields for name, fields in self.recorded if name == event]


@contextlib.asynccontextmanager
async def among(run: Run, trainer: Trainer, folder: Path, num_nodes: int) -> AsyncIterator[SyncScene]:
    async with neighbourhood(folder, num_nodes) as nodes:
        yield SyncScene(changed(run, sync__total_rounds=0), trainer, nodes, folder)


@virtual
async def test_a_new_peer_takes_the_newest_snapshot_with_enough_votes_and_a_good_loss(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    async with among(run, trainer, tmp_path, 5) as scene:
        bad = reference(9, scene.weights(30.0), *scene.nodes[1:4])
        good = reference(8, scene.weights(1.01), *scene.nodes[1:4])
        lie = reference(10**9, scene.weights(0.99), scene.nodes[4])
        await scene.publish({1: [good, bad], 2: [good, bad], 3: [good, bad], 4: [lie]}, round=9)
        expected = trainer.replica.base * 1.01
        assert await scene.start() is None
        assert torch.equal(trainer.replica.base, expected)
        assert trainer.round == 9
        assert scene.state.held == [good]
        assert "held-out loss" in str(scene.named("state_refused")[0]["reason"])
        assert scene.nodes[0].store.blobs() == [good.root], "the refused snapshot must be deleted"


@pytest.mark.parametrize("data", [b"no weights at all", b""])
@virtual
async def test_a_new_peer_does_not_start_if_all_snapshots_are_invalid(
    run: Run, trainer: Trainer, tmp_path: Path, data: bytes
) -> None:
    async with among(run, trainer, tmp_path, 4) as scene:
        bad = reference(8, data, *scene.nodes[1:])
        await scene.publish({1: [bad], 2: [bad], 3: [bad]})
        before = trainer.replica.base.clone()
        with pytest.raises(TransportError, match="try again"):
            await scene.start()
        assert torch.equal(trainer.replica.base, before)
        assert len(scene.named("state_refused")) == 1, "the same snapshot must not be downloaded again"


@virtual
async def test_a_new_peer_requests_a_snapshot_and_waits_for_it(run: Run, trainer: Trainer, tmp_path: Path) -> None:
    async with among(run, trainer, tmp_path, 4) as scene:
        await scene.publish({1: [], 2: [], 3: []})
        starting = asyncio.ensure_future(scene.start())
        await asyncio.sleep(10.0)
        assert not starting.done()
        assert scene.progress.wants_state
        good = reference(8, scene.weights(1.01), *scene.nodes[1:])
        await scene.publish({1: [good], 2: [good], 3: [good]})
        await starting
        assert scene.state.held == [good]
        assert not scene.progress.wants_state


@virtual
async def test_a_snapshot_that_is_replaced_during_its_download_is_deleted_and_the_next_one_is_tried(
    run: Run, trainer: Trainer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first piece of each snapshot takes longer than the time for which a new peer waits without progress. By then
    the other peers have replaced the snapshot."""
    piece_s = 50.0
    monkeypatch.setattr("node.state.snapshots.WAIT_FOR_STATE_S", piece_s / 2)
    async with among(run, trainer, tmp_path, 4) as scene:
        joiner, donor = scene.nodes[:2]
        slow = LinkSpec(latency_s=0.01, bytes_per_s=LEAF_BYTES / piece_s)
        set_link(donor.transport.network, donor.peer, joiner.peer, slow)
        replaced = [random.Random(round).randbytes(LEAF_BYTES + 1) for round in (5, 6, 7)]
        snapshots = [reference(round, data, donor) for round, data in enumerate(replaced, 5)]
        snapshots.append(reference(8, scene.weights(1.01), donor))
        read_leaf = donor.store.read_leaf

        def read_and_replace(blob: BlobId, leaves: LeafList, index: int) -> bytes:
            data = read_leaf(blob, leaves, index)
            donor.store.remove(blob)
            return data

        donor.store.read_leaf = read_and_replace  # type: ignore[method-assign]
        partial_files = [joiner.store.partial_path(BlobId(snapshot.root)) for snapshot in snapshots]
        starting = asyncio.ensure_future(scene.start())
        while not starting.done():
            assert sum(path.exists() for path in partial_files) <= 1
            newest = snapshots[len(scene.named("state_unavailable"))]
            await scene.publish({number: [newest] for number in (1, 2, 3)})
            await asyncio.sleep(5.0)
        await starting
        assert scene.state.held == [snapshots[-1]]
        assert len(scene.named("state_unavailable")) == 3


@virtual
async def test_in_the_first_round_a_new_peer_starts_from_the_initial_weights(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    async with among(run, trainer, tmp_path, 3) as scene:
        before = trainer.replica.base.clone()
        await scene.publish({1: [], 2: []}, round=1)
        await scene.start()
        assert torch.equal(trainer.replica.base, before)
        assert trainer.round == 1


@pytest.mark.parametrize("round", [5, 6])
@virtual
async def test_a_peer_that_comes_after_the_end_of_a_run_does_not_train_it_again(
    run: Run, trainer: Trainer, tmp_path: Path, round: int
) -> None:
    assert run[0].manifest.sync.total_rounds == 6
    async with neighbourhood(tmp_path, 2) as nodes:
        scene = SyncScene(run, trainer, nodes, tmp_path)
        nodes[1] = replace(nodes[1], identity=ORGANISER)
        await scene.publish({1: []}, round=round, level=3, role="bootstrap", state="serving")  # in another bucket
        with pytest.raises(UserError, match="ended after 6 rounds") if round == 6 else contextlib.nullcontext():
            await scene.start()


@virtual
async def test_if_nobody_trains_a_new_peer_waits_until_it_can_copy_the_weights_from_the_organiser(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    async with neighbourhood(tmp_path, 2) as nodes:
        manifest = run[0].manifest.model_copy(update={"organiser": nodes[1].peer})
        scene = SyncScene((SignedManifest.sign(manifest, nodes[1].identity), run[1]), trainer, nodes, tmp_path)
        copy = reference(4, scene.weights(1.01), nodes[1])
        data = nodes[1].store.read(BlobId(copy.root))
        nodes[1].store.remove(BlobId(copy.root))
        await scene.publish({1: [copy]}, round=4, role="bootstrap", state="serving")
        starting = asyncio.create_task(scene.start())
        await asyncio.sleep(13.0)
        nodes[1].store.put(data)
        await scene.publish({1: [copy]}, round=4, role="bootstrap", state="serving")
        await starting
        assert scene.state.held == [copy]


@virtual
async def test_an_old_checkpoint_is_used_if_there_is_no_snapshot(run: Run, trainer: Trainer, tmp_path: Path) -> None:
    async with among(run, trainer, tmp_path, 3) as scene:
        trainer.round = 5
        (tmp_path / "checkpoints").mkdir()
        save_checkpoint(tmp_path / "checkpoints", *trainer.checkpoint(None), generation=1)
        await scene.publish({1: [], 2: []}, round=100)
        await scene.start()
        assert scene.named("resumed")


@virtual
async def test_a_peer_that_starts_from_a_newer_snapshot_still_counts_its_earlier_training(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    """The statement about the privacy of the volunteer's text depends on it."""
    async with among(run, trainer, tmp_path, 4) as scene:
        trainer.tokens = 640
        (tmp_path / "checkpoints").mkdir()
        save_checkpoint(tmp_path / "checkpoints", *trainer.checkpoint(None), generation=1)
        trainer.tokens, trainer.least_noise = 0, 1.0
        newest = reference(99, scene.weights(1.01), *scene.nodes[1:4])
        await scene.publish({1: [newest], 2: [newest], 3: [newest]}, round=100)
        await scene.start()
        assert scene.named("state_adopted")
        assert (trainer.tokens, trainer.least_noise) == (640, 0.0)


@virtual
async def test_a_peer_whose_machine_slept_downloads_the_weights_of_the_others_if_they_are_better(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    async with among(run, trainer, tmp_path, 4) as scene:
        newest = reference(300, scene.weights(1.01), *scene.nodes[1:4])
        await scene.publish({1: [newest], 2: [newest], 3: [newest]}, round=300)
        loss, adopted = trainer.evaluate(), []
        for round, scene.progress.val_loss in (
            (9, 99.0),
            (15, 99.0),
            (100, loss - 0.1),
            (200, loss + 0.1),
            (201, 99.0),
        ):
            trainer.round = round + 1
            await scene.state.after_round(round)
            adopted.append(len(scene.named("state_adopted")))
            assert trainer.round == round + 1
        assert adopted == [0, 0, 0, 1, 1]


# ---- storing snapshots for others


@virtual
async def test_the_final_model_is_adopted_and_not_only_stored(run: Run, trainer: Trainer, tmp_path: Path) -> None:
    async with neighbourhood(tmp_path, 2) as nodes:
        scene = SyncScene(run, trainer, nodes, tmp_path)
        final = reference(run[0].manifest.sync.total_rounds, scene.weights(1.01), nodes[1])
        await scene.offer({1: [final]}, round=final.round)
        assert scene.state.held == []


@virtual
async def test_only_the_two_newest_snapshots_are_stored(run: Run, trainer: Trainer, tmp_path: Path) -> None:
    async with among(run, trainer, tmp_path, 1) as scene:
        for round in (1, 3, 5, 7):
            trainer.replica.base.mul_(1.001)
            await scene.state.after_round(round)
        assert [ref.round for ref in scene.state.held] == [5, 7]
        assert len(scene.nodes[0].store.blobs()) == NUM_KEPT
        scene.state.delete_snapshots()
        assert scene.nodes[0].store.blobs() == []


@virtual
async def test_only_the_four_chosen_peers_store_a_snapshot(run: Run, trainer: Trainer, tmp_path: Path) -> None:
    async with among(run, trainer, tmp_path, 8) as scene:
        peers = [node.peer for node in scene.nodes]
        rounds, kept = range(9, 29, 2), []
        for round in rounds:
            keepers = drawn_order(scene.manifest.run_id, round, peers)[:NUM_KEEPERS]
            publisher = next(n for n in range(1, 8) if peers[n] in keepers)
            ref = reference(round, scene.weights(1.0 + round / 1000), scene.nodes[publisher])
            await scene.offer({n: [ref] if n == publisher else [] for n in range(1, 8)}, round=round)
            assert (ref in scene.state.held) == (peers[0] in keepers)
            kept.append(ref in scene.state.held)
        assert set(kept) == {True, False}


@pytest.mark.parametrize(
    ("factor", "data"), [(30.0, None), (1.0, b"garbage"), (float("nan"), None)], ids=["bad loss", "garbage", "nan"]
)
@virtual
async def test_a_damaged_snapshot_or_one_with_a_bad_loss_is_refused_and_deleted(
    run: Run, trainer: Trainer, tmp_path: Path, factor: float, data: bytes | None
) -> None:
    async with among(run, trainer, tmp_path, 3) as scene:
        scene.progress.count_validation(trainer.evaluate(), 0)
        bad = reference(9, scene.weights(factor) if data is None else data, scene.nodes[1])
        absurd = reference(10**9 - 1, scene.weights(1.02), scene.nodes[1])
        good = reference(7, scene.weights(1.01), scene.nodes[2])
        await scene.offer({1: [bad, absurd], 2: [good]}, round=9)
        assert scene.state.held == [good]
        assert scene.nodes[0].store.blobs() == [good.root]
        assert len(scene.named("state_refused")) == 1


@virtual
async def test_refusing_a_snapshot_never_deletes_a_blob_that_was_there_before(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    """A malicious peer can list any blob as its snapshot."""
    async with among(run, trainer, tmp_path, 2) as scene:
        shard = reference(9, b"a shard of the run's text", *scene.nodes)
        await scene.offer({1: [shard]}, round=9)
        assert scene.named("state_refused")
        assert scene.nodes[0].store.has(BlobId(shard.root))


@virtual
async def test_a_partial_download_is_deleted_when_no_peer_lists_the_snapshot_any_more(
    run: Run, trainer: Trainer, tmp_path: Path
) -> None:
    async with among(run, trainer, tmp_path, 2) as scene:
        stalled = reference(9, scene.weights(1.01), scene.nodes[1])
        scene.nodes[1].store.remove(BlobId(stalled.root))
        part = scene.nodes[0].store.partial_path(BlobId(stalled.root))
        for listed in ([stalled], []):
            await scene.offer({1: listed}, round=9)
            if listed:
                part.write_bytes(b"part")
            assert part.exists() == bool(listed)


@virtual
async def test_a_snapshot_that_cannot_be_written_is_reported_and_not_listed(
    run: Run, trainer: Trainer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_args: object) -> None:
        raise UserError("cannot keep a blob: No space left on device; free space there")

    async with among(run, trainer, tmp_path, 1) as scene:
        monkeypatch.setattr(scene.nodes[0].store, "put", refuse)
        await scene.state.after_round(1)
        assert scene.named("snapshot_failed")
        assert scene.state.held == []


def test_the_next_session_deletes_old_snapshots_but_no_other_blobs(tmp_path: Path) -> None:
    blobs = BlobStore(tmp_path / "blobs")
    first = SnapshotStore(blobs, tmp_path)
    shard = blobs.put(b"a shard")
    roots = [BlobId("0" * 64), BlobId("1" * 64)]
    for root in roots:
        first.add(root)
        blobs.partial_path(root).write_bytes(b"part")
    SnapshotStore(blobs, tmp_path).remove_others([roots[0]])
    assert [blobs.partial_path(root).exists() for root in roots] == [True, False]
    assert blobs.has(shard)
    (tmp_path / "snapshots.json").write_text('[7, "garbage"')
    SnapshotStore(blobs, tmp_path).remove_others([])  # a damaged list is ignored
