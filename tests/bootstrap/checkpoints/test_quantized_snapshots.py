"""New peers download weights in 8 bits, while approved checkpoints and the final model stay exact."""

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from torch import Tensor

from model.formats.quantized_weights import encode_quantized
from model.formats.weights import Buffer, decode_tensors
from node.storage.home import blobs_of
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.records import SnapshotRef
from tests.bootstrap.stories import STEP_S, exported, has_weights, kept, story, swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually


def organisers_store(swarm: VirtualSwarm) -> BlobStore:
    return blobs_of(swarm.controls().folder)


def approved_part(swarm: VirtualSwarm) -> SnapshotRef:
    approved = swarm.controls().file.read().approved
    assert approved is not None
    return approved.parts[0]


async def first_snapshot(swarm: VirtualSwarm) -> tuple[SnapshotRef, list[bool]]:
    """The first snapshot of the peer `new`, and whether it has the exact weights and the quantized ones."""
    await swarm.until("new", "training")
    session = swarm.peers["new"].session
    ref = session.announcement.snapshots[0]
    return ref, [session.node.store.has(BlobId(blob)) for blob in ref.blobs]


@pytest.mark.slow
@virtual
async def test_a_newcomer_downloads_only_quantized_weights_and_all_end_with_the_exact_model(
    run: Run, tmp_path: Path
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=8)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "old", step_s=STEP_S)
        await eventually(lambda: len(kept(swarm)) >= 2)
        earlier = approved_part(swarm)
        assert earlier.quantized is not None
        swarm.start(tasks, "new", step_s=STEP_S)
        assert (await first_snapshot(swarm))[1] == [False, True]
    assert {event["outcome"] for event in swarm.events("new", "exchange")} & {"averaged", "clipped"}
    assert all(has_weights(swarm, name, exported(swarm)) for name in ("old", "new"))
    parts, store = [checkpoint.approved.parts[0] for checkpoint in kept(swarm)], organisers_store(swarm)
    assert all(store.path(BlobId(part.root)).stat().st_size > 4 * run[0].manifest.num_trained for part in parts)
    assert approved_part(swarm).quantized is None
    assert not store.has(BlobId(earlier.quantized))


async def leave_regular_snapshots(swarm: VirtualSwarm, *, max_rounds: int) -> None:
    """Weights that are handed over have no quantized copy."""
    async with story() as tasks:
        swarm.start(tasks, "old", step_s=STEP_S, max_rounds=max_rounds)
        await swarm.until("old", "training")
        swarm.peers["old"].hand_over.skip()


@pytest.mark.slow
@virtual
async def test_a_peer_without_partners_starts_from_exact_weights(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        await leave_regular_snapshots(swarm, max_rounds=5)
        swarm.start(tasks, "new", step_s=STEP_S)
        assert (await first_snapshot(swarm))[1] == [True, False]
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_a_rollback_approves_no_quantized_copy(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story():
        await leave_regular_snapshots(swarm, max_rounds=7)
        assert approved_part(swarm).quantized is not None
    swarm.controls().roll_back(kept(swarm)[0].approved.round)
    assert approved_part(swarm).quantized is None


@virtual
async def test_weights_that_move_less_than_quantization_would_have_no_quantized_copy(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, inner__lr=1e-6)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "old", step_s=STEP_S)
        await swarm.until("old", "snapshot_published")
        assert [ref.quantized for ref in swarm.peers["old"].session.announcement.snapshots] == [None]
        swarm.stop()


@virtual
async def test_the_bootstrap_node_approves_only_a_quantized_copy_of_the_weights_that_it_has_checked(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def encode_others(weights: Mapping[str, Tensor]) -> Iterator[Buffer]:
        return encode_quantized({name: 1.5 * weight for name, weight in weights.items()})

    monkeypatch.setattr("node.checkpoints.snapshots.encode_quantized", encode_others)
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "cheat", step_s=STEP_S)
        await eventually(lambda: kept(swarm))
        part, store = approved_part(swarm), organisers_store(swarm)
        assert part.quantized is not None
        exact = decode_tensors(store.read(BlobId(part.root)))
        assert store.read(BlobId(part.quantized)) == b"".join(encode_quantized(exact))
        swarm.stop()
