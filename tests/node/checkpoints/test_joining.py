"""The weights from which a peer starts."""

import asyncio
import contextlib
import random
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from model.formats.checkpoint import save_checkpoint
from node.checkpoints.joining import NUM_POLLS
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import LEAF_BYTES, LeafList
from protocol.errors import TransportError, UserError
from protocol.identity import BlobId
from protocol.run.records import BootstrapRecord, LedgerState
from protocol.simulated.links import LinkSpec
from tests.node.checkpoints.scenes import SyncScene, among
from tests.node.runs import Run
from tests.node.virtual_swarm import neighbourhood, reference
from tests.protocol.samples import set_link, virtual


def save_own_checkpoint(learner: FullModelLearner, folder: Path, *, num_units: int = 0) -> None:
    (folder / "checkpoints").mkdir()
    tensors, meta = learner.state.checkpoint()
    ledger = LedgerState(start=num_units).model_dump_json()
    save_checkpoint(folder / "checkpoints", tensors, meta | {"ledger": ledger, "end": "{}"}, generation=1)


@pytest.mark.parametrize(("own_units", "is_adopted"), [(10, True), (90, False)])
@virtual
async def test_the_weights_with_more_training_win_whatever_their_round_and_bring_their_own_ledger(
    run: Run, learner: FullModelLearner, tmp_path: Path, own_units: int, is_adopted: bool
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        learner.state.round = 39 if is_adopted else 18
        save_own_checkpoint(learner, tmp_path, num_units=own_units)
        round, ledger = 18 if is_adopted else 39, LedgerState(start=50)
        offered = reference(round, scene.weights(1.001), scene.nodes[1]).model_copy(update={"ledger": ledger})
        await scene.publish({1: [offered]}, round=round, ledger=ledger)
        await scene.start()
        assert scene.snapshots.held == [offered] * is_adopted
        assert scene.session.run.facts.trained.num_used == (50 if is_adopted else own_units)


@virtual
async def test_a_new_peer_takes_the_newest_snapshot_of_a_trusted_peer_that_has_a_good_loss(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 5) as scene:
        bad = reference(9, scene.weights(30.0), *scene.nodes[1:4])
        good = reference(8, scene.weights(1.01), *scene.nodes[1:4])
        lie = reference(9, scene.weights(0.99), scene.nodes[4])
        await scene.publish({1: [good, bad], 2: [good, bad], 3: [good, bad], 4: [lie]}, round=9, public=[4])
        expected = learner.state.replica.base * 1.01
        assert await scene.start() is None
        assert torch.equal(learner.state.replica.base, expected)
        assert learner.state.round == 9
        assert scene.snapshots.held == [good]
        assert "held-out loss" in str(scene.named("snapshot_refused")[0]["reason"])
        assert scene.nodes[0].store.blobs() == [good.root], "the refused snapshot must be deleted"


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"no weights at all", b""])
@virtual
async def test_a_new_peer_does_not_start_if_all_snapshots_are_invalid(
    run: Run, learner: FullModelLearner, tmp_path: Path, data: bytes
) -> None:
    async with among(run, learner, tmp_path, 4) as scene:
        bad = reference(8, data, *scene.nodes[1:])
        await scene.publish({1: [bad], 2: [bad], 3: [bad]})
        before = learner.state.replica.base.clone()
        with pytest.raises(TransportError, match="try again"):
            await scene.start()
        assert torch.equal(learner.state.replica.base, before)
        assert len(scene.named("snapshot_refused")) == 1, "the same snapshot must not be downloaded again"


@virtual
async def test_a_new_peer_requests_a_snapshot_and_waits_for_it(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 4) as scene:
        await scene.publish({1: [], 2: [], 3: []})
        starting = asyncio.ensure_future(scene.start())
        await asyncio.sleep(10.0)
        assert not starting.done()
        assert scene.session.announcement.wants_state
        good = reference(8, scene.weights(1.01), *scene.nodes[1:])
        await scene.publish({1: [good], 2: [good], 3: [good]})
        await starting
        assert scene.snapshots.held == [good]
        assert not scene.session.announcement.wants_state


@virtual
async def test_a_snapshot_that_is_replaced_during_its_download_is_deleted_and_the_next_one_is_tried(
    run: Run, learner: FullModelLearner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first chunk of each snapshot takes longer than the time for which a new peer waits without progress. By then
    the other peers have replaced the snapshot."""
    chunk_s = 50.0
    monkeypatch.setattr("node.checkpoints.joining.MIN_JOINING_S", chunk_s / 2)
    async with among(run, learner, tmp_path, 4) as scene:
        joiner, donor = scene.nodes[:2]
        slow = LinkSpec(latency_s=0.01, bytes_per_s=LEAF_BYTES / chunk_s)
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
            newest = next((ref for ref in snapshots if donor.store.has(BlobId(ref.root))), snapshots[-1])
            await scene.publish({number: [newest] for number in (1, 2, 3)})
            await asyncio.sleep(5.0)
        await starting
        assert scene.snapshots.held == [snapshots[-1]]
        assert len(scene.named("snapshot_unavailable")) == 3


@virtual
async def test_in_the_first_round_a_new_peer_starts_from_the_initial_weights(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 3) as scene:
        before = learner.state.replica.base.clone()
        await scene.publish({1: [], 2: []}, round=1)
        await scene.start()
        assert torch.equal(learner.state.replica.base, before)
        assert learner.state.round == 1


@pytest.mark.parametrize(("is_organisers_own", "num_reads"), [(False, 2 * NUM_POLLS), (True, 2)])
@virtual
async def test_the_organisers_peer_begins_a_new_run_without_waiting_for_others(
    run: Run, learner: FullModelLearner, tmp_path: Path, is_organisers_own: bool, num_reads: int
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        directory = scene.session.run.directory
        with patch.object(directory, "refresh", wraps=directory.refresh) as refresh:
            await scene.start(is_organisers_own=is_organisers_own)
    assert refresh.call_count == num_reads


@pytest.mark.parametrize("round", [5, 6])
@virtual
async def test_a_peer_that_comes_after_the_end_of_a_run_does_not_train_it_again(
    run: Run, learner: FullModelLearner, tmp_path: Path, round: int
) -> None:
    assert run[0].manifest.sync.total_s == 6 * run[0].manifest.sync.planned_round_s
    async with neighbourhood(tmp_path, 2, with_organiser=True) as nodes:
        scene = SyncScene(run, learner, nodes, tmp_path)
        ref = reference(round, scene.weights(1.01), nodes[1])
        scene.approve(ref, is_final=round == 6)
        await scene.publish({1: []}, round=round, role=BootstrapRecord)
        with pytest.raises(UserError, match="ended after 6 rounds") if round == 6 else contextlib.nullcontext():
            await scene.start()


@virtual
async def test_if_nobody_trains_a_new_peer_waits_until_it_can_copy_the_weights_from_the_organiser(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with neighbourhood(tmp_path, 2, with_organiser=True) as nodes:
        scene = SyncScene(run, learner, nodes, tmp_path)
        copy = reference(4, scene.weights(1.01), nodes[1])
        scene.approve(copy)
        data = nodes[1].store.read(BlobId(copy.root))
        nodes[1].store.remove(BlobId(copy.root))
        await scene.publish({1: []}, round=4, role=BootstrapRecord)
        starting = asyncio.create_task(scene.start())
        await asyncio.sleep(13.0)
        nodes[1].store.put(data)
        await scene.publish({1: []}, round=4, role=BootstrapRecord)
        await starting
        assert scene.snapshots.held == [copy]


@pytest.mark.slow
@virtual
async def test_an_old_checkpoint_is_used_if_there_is_no_snapshot(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 3) as scene:
        learner.state.round = 5
        save_own_checkpoint(learner, tmp_path)
        await scene.publish({1: [], 2: []}, round=100)
        await scene.start()
        assert scene.named("resumed")


@pytest.mark.parametrize("is_newer_published", [False, True])
@virtual
async def test_a_snapshot_that_is_older_than_the_checkpoint_is_not_even_downloaded(
    run: Run, learner: FullModelLearner, tmp_path: Path, is_newer_published: bool
) -> None:
    async with among(run, learner, tmp_path, 3) as scene:
        learner.state.round = 50
        save_own_checkpoint(learner, tmp_path)
        older = reference(40, scene.weights(1.01), *scene.nodes[1:])
        newer = reference(99, scene.weights(1.02), *scene.nodes[1:])
        await scene.publish({1: [older], 2: [older]}, round=100)
        starting = asyncio.ensure_future(scene.start())
        await asyncio.sleep(10.0)
        if is_newer_published:
            await scene.publish({1: [older, newer], 2: [older]}, round=100)
        await starting
        assert scene.snapshots.held == [newer] * is_newer_published
        assert bool(scene.named("resumed")) != is_newer_published
        assert not scene.named("snapshot_refused")


@pytest.mark.parametrize(
    ("is_better", "snapshot_round", "download_s", "is_adopted"),
    [(True, 7, 0.1, True), (True, 5, 0.1, False), (False, 7, 0.1, False), (True, 7, 60.0, False)],
    ids=["newer", "not newer", "worse", "slow connection"],
)
@virtual
async def test_a_recent_checkpoint_is_replaced_by_a_newer_and_better_snapshot_that_arrives_soon(
    run: Run,
    learner: FullModelLearner,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_better: bool,
    snapshot_round: int,
    download_s: float,
    is_adopted: bool,
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        joiner, donor = scene.nodes
        data = scene.weights(1.01)
        link = LinkSpec(latency_s=0.01, bytes_per_s=len(data) / download_s)
        set_link(donor.transport.network, donor.peer, joiner.peer, link)
        offered = reference(snapshot_round, data, donor)
        own_loss = learner.evaluate() + (0.5 if is_better else -0.5)
        monkeypatch.setattr(learner.state, "result_loss", lambda: own_loss)
        learner.state.round = 5
        save_own_checkpoint(learner, tmp_path)
        await scene.publish({1: [offered]}, round=8)
        async with asyncio.timeout(10.0):
            await scene.start()
        assert scene.snapshots.held == [offered] * is_adopted
        assert not scene.named("snapshot_refused")


@virtual
async def test_a_peer_that_has_missed_most_of_a_young_run_waits_for_newer_weights(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 3) as scene:
        learner.state.round = 3
        save_own_checkpoint(learner, tmp_path)
        await scene.publish({1: [], 2: []}, round=8)
        starting = asyncio.ensure_future(scene.start())
        await asyncio.sleep(10.0)
        newer = reference(8, scene.weights(1.01), *scene.nodes[1:])
        await scene.publish({1: [newer], 2: [newer]}, round=8)
        await starting
        assert scene.snapshots.held == [newer]


@pytest.mark.parametrize(("swarm_round", "verdict"), [(5, "refused"), (8, "clipped")])
@virtual
async def test_after_missed_rounds_a_partner_that_has_moved_on_is_not_refused(
    run: Run, learner: FullModelLearner, tmp_path: Path, swarm_round: int, verdict: str
) -> None:
    async with among(run, learner, tmp_path, 4) as scene:
        for node in scene.nodes[1:]:
            learner.state.replica.slices[0].admission.judge(node.peer, 1.0, own=1.0)
        learner.state.round = 5
        save_own_checkpoint(learner, tmp_path)
        await scene.publish({1: [], 2: [], 3: []}, round=swarm_round)
        await scene.start()
        assert learner.state.replica.slices[0].admission.judge(scene.nodes[1].peer, 10.0, own=1.0).kind == verdict


@virtual
async def test_a_peer_that_starts_from_a_newer_snapshot_still_counts_its_earlier_training(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    """The statement about the privacy of the volunteer's text depends on it."""
    async with among(run, learner, tmp_path, 4) as scene:
        learner.state.tokens = 640
        learner.privacy.num_steps = 10
        save_own_checkpoint(learner, tmp_path)
        learner.state.tokens = learner.privacy.num_steps = 0
        newest = reference(99, scene.weights(1.01), *scene.nodes[1:4])
        await scene.publish({1: [newest], 2: [newest], 3: [newest]}, round=100)
        await scene.start()
        assert scene.named("snapshot_adopted")
        assert (learner.state.tokens, learner.privacy.num_steps) == (640, 10)


@virtual
async def test_a_new_peer_with_a_full_disk_does_not_try_again(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        await scene.publish({1: [reference(8, scene.weights(1.01), scene.nodes[1])]})
        with (
            patch.object(scene.session.node.pins, "fetch", side_effect=UserError("the disk is full")) as fetch,
            pytest.raises(UserError, match="the disk is full"),
        ):
            await scene.start()
        fetch.assert_called_once()
