"""Which snapshots a peer refuses, keeps and deletes."""

import asyncio
from pathlib import Path

import pytest

from model.formats.quantized_weights import encode_quantized
from model.formats.weights import decode_tensors
from node.checkpoints.snapshots import Downloaded
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import BLOB_PROTOCOL, BlobReply, BlobRequest
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import Stream
from tests.kills import copies_at_each_write
from tests.node.checkpoints.scenes import among
from tests.node.runs import Run
from tests.node.virtual_swarm import reference
from tests.protocol.samples import virtual


@virtual
async def test_only_the_two_newest_snapshots_are_stored(run: Run, learner: FullModelLearner, tmp_path: Path) -> None:
    async with among(run, learner, tmp_path, 1) as scene:
        for round in (1, 3, 5, 7):
            learner.state.replica.base.mul_(1.001)
            await scene.sharing.after_rounds(range(round, round + 1))
        assert [ref.round for ref in scene.snapshots.held] == [5, 7]
        assert set(scene.nodes[0].store.blobs()) == {blob for ref in scene.snapshots.held for blob in ref.blobs}
        scene.snapshots.release()
        assert scene.nodes[0].store.blobs() == []


@virtual
async def test_a_kill_at_any_write_leaves_the_previous_snapshot_and_no_damaged_one(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 1) as scene:
        store = scene.nodes[0].store
        for round in (1, 3):
            learner.state.replica.base.mul_(1.001)
            previous = await scene.snapshots.publish(round, may_quantize=True)
        learner.state.replica.base.mul_(1.001)
        with copies_at_each_write(store.root, into=tmp_path / "killed", writer="node.checkpoints.snapshots") as copies:
            assert await scene.snapshots.publish(5, may_quantize=True)  # this also deletes the oldest one
    assert previous
    assert len(copies) > 20
    for left in map(BlobStore, copies):
        left.remove_leftovers()
        assert {*previous.blobs} <= {*left.blobs()}
        assert all(left.read(blob) and left.leaves(blob).blob == blob for blob in left.blobs())


@pytest.mark.parametrize(
    ("factor", "data"), [(30.0, None), (1.0, b"garbage"), (float("nan"), None)], ids=["bad loss", "garbage", "nan"]
)
@virtual
async def test_a_damaged_snapshot_or_one_with_a_bad_loss_is_refused_and_deleted(
    run: Run, learner: FullModelLearner, tmp_path: Path, factor: float, data: bytes | None
) -> None:
    async with among(run, learner, tmp_path, 3) as scene:
        scene.progress.count_heldout_loss(learner.evaluate(), 0)
        bad = reference(9, scene.weights(factor) if data is None else data, scene.nodes[1])
        absurd = reference(10**9 - 1, scene.weights(1.02), scene.nodes[1])
        good = reference(7, scene.weights(1.01), scene.nodes[2])
        await scene.offer({1: [bad, absurd], 2: [good]}, round=9)
        assert scene.snapshots.held == [good]
        assert scene.nodes[0].store.blobs() == [good.root]
        assert len(scene.named("snapshot_refused")) == 1


@virtual
async def test_refusing_a_snapshot_never_deletes_a_blob_that_was_there_before(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    """A malicious peer can list any blob as its snapshot."""
    async with among(run, learner, tmp_path, 2) as scene:
        shard = reference(9, b"a shard of the run's text", *scene.nodes)
        await scene.offer({1: [shard]}, round=9)
        assert scene.named("snapshot_refused")
        assert scene.nodes[0].store.has(BlobId(shard.root))


@virtual
async def test_a_partial_download_is_deleted_when_no_peer_lists_the_snapshot_any_more(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        stalled = reference(9, scene.weights(1.01), scene.nodes[1])
        scene.nodes[1].store.remove(BlobId(stalled.root))
        part = scene.nodes[0].store.partial_path(BlobId(stalled.root))
        for listed in ([stalled], []):
            await scene.offer({1: listed}, round=9)
            if listed:
                part.write_bytes(b"part")
            assert part.exists() == bool(listed)


@virtual
async def test_snapshots_that_have_lost_against_the_own_weights_do_not_fill_the_budget(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        await scene.offer({1: [ref := reference(7, scene.weights(1.01), scene.nodes[1])]}, round=9)
        scene.snapshots.withdraw(lambda _: True)
        scene.snapshots.delete_replaced()
        assert scene.nodes[0].store.blobs() == [ref.root]
        scene.snapshots.beaten.add(ref.root)
        scene.snapshots.delete_replaced()
        assert scene.nodes[0].store.blobs() == []


@virtual
async def test_the_approved_snapshot_stays_after_it_has_lost_against_the_own_weights(
    run: Run, learner: FullModelLearner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer adopts it after all if the organiser rejects the peer's final weights."""
    async with among(run, learner, tmp_path, 2) as scene:
        await scene.offer({1: [ref := reference(7, scene.weights(1.01), scene.nodes[1])]}, round=9)
        monkeypatch.setattr(type(scene.snapshots.offers), "approved", ref)
        scene.snapshots.withdraw(lambda _: True)
        scene.snapshots.beaten.add(ref.root)
        scene.snapshots.delete_replaced()
        assert scene.nodes[0].store.blobs() == [ref.root]


@pytest.mark.expects_warning("snapshot_failed")
@virtual
async def test_a_snapshot_that_cannot_be_written_is_reported_and_not_listed(
    run: Run, learner: FullModelLearner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_args: object) -> None:
        raise UserError("cannot keep a blob: No space left on device; free space there")

    async with among(run, learner, tmp_path, 1) as scene:
        monkeypatch.setattr(scene.nodes[0].store, "put_chunks", refuse)
        await scene.sharing.after_rounds(range(1, 2))
        assert scene.named("snapshot_failed")
        assert scene.snapshots.held == []


@pytest.mark.parametrize("fault", ["garbage", "bad loss", "missing"])
@virtual
async def test_the_exact_weights_are_used_if_their_quantized_copy_is_unusable(
    run: Run, learner: FullModelLearner, tmp_path: Path, fault: str
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        scene.progress.count_heldout_loss(learner.evaluate(), 0)
        ruined = b"".join(encode_quantized(decode_tensors(scene.weights(30.0))))
        holder = scene.nodes[1]
        quantized = "ab" * 32 if fault == "missing" else holder.store.put(ruined if fault == "bad loss" else b"garbage")
        ref = reference(7, scene.weights(1.01), holder).model_copy(update={"quantized": quantized})
        await scene.offer({1: [ref]}, round=9)
        assert scene.snapshots.held == [ref]
        assert scene.nodes[0].store.blobs() == [ref.root]


@virtual
async def test_refusing_a_snapshot_never_deletes_one_that_this_peer_offers(
    run: Run, learner: FullModelLearner, tmp_path: Path
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        await scene.snapshots.publish(7)
        (own,) = scene.snapshots.held
        scene.snapshots.refuse(
            reference(9, b"garbage", scene.nodes[1]).model_copy(update={"quantized": own.root}), "bad"
        )
        assert scene.nodes[0].store.has(BlobId(own.root))


@pytest.mark.parametrize("has_later_holder", [False, True])
@virtual
async def test_a_busy_holder_is_not_asked_for_the_exact_weights_and_a_later_holder_is_used(
    run: Run, learner: FullModelLearner, tmp_path: Path, has_later_holder: bool
) -> None:
    requested = set()

    async def be_busy(stream: Stream) -> None:
        requested.add((await read_message(stream, BlobRequest)).blob)
        await write_message(stream, BlobReply(status="busy"))

    async with among(run, learner, tmp_path, 3) as scene:
        scene.nodes[1].transport.handle(BLOB_PROTOCOL, be_busy)
        quantized = scene.nodes[2].store.put_chunks(encode_quantized(decode_tensors(scene.weights(1.01))))
        ref = reference(7, scene.weights(1.01), scene.nodes[1]).model_copy(update={"quantized": quantized})
        await scene.publish({1: [ref]})
        downloading = asyncio.create_task(scene.snapshots.download_best())
        while not (await asyncio.wait([downloading], timeout=20.0))[0]:
            await scene.publish({1: [ref], 2: [ref] * has_later_holder})
            await scene.session.node.directory.refresh()
        assert bool(downloading.result()) == has_later_holder
        assert requested == {quantized}


@pytest.mark.parametrize("is_final", [True, False], ids=["final", "of a stopped script"])
@virtual
async def test_a_late_copy_of_the_same_weights_does_not_replace_the_result(
    run: Run, learner: FullModelLearner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_final: bool
) -> None:
    async with among(run, learner, tmp_path, 2) as scene:
        copy = reference(7, scene.weights(1.0), scene.nodes[1])
        result = copy.model_copy(update={"round": 12})

        async def end_during_download(*_: object, **__: object) -> Downloaded:
            scene.session.run.facts.has_finished_weights = is_final
            scene.snapshots.hold(result)
            scene.session.announcement.result = result
            return Downloaded(copy, {}, None)

        monkeypatch.setattr(scene.snapshots, "download", end_during_download)
        await scene.offer({1: [copy]}, round=9)
        assert scene.snapshots.held == [result]
