"""An organiser and its trusted keys try to use more of a volunteer's disk than `join` has stated."""

import asyncio
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from model.data.shards import ShardIndex
from node.data.disk_estimate import blob_budget_bytes
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.records import FullModelRecord, SnapshotRef
from tests.bootstrap.stories import public_ticket, story, swarm_of
from tests.hostile.volunteers import HostileMember, online
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.full_disk import folder_bytes
from tests.protocol.samples import identity, ticket, virtual
from tests.waiting import eventually

BLOB_BYTES = 1 << 20
NUM_BLOBS = 16


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """About 7 MB instead of 260."""
    for name in ("MAX_TOKENIZER_BYTES", "MAX_SHARD_BYTES", "MAX_INDEX_BYTES", "SPARE_DATA_BYTES"):
        monkeypatch.setattr(f"node.data.disk_estimate.{name}", 100_000)
    monkeypatch.setattr("protocol.blobs.budget.EVICTION_STEP_BYTES", 0)


def put_large_blobs(store: BlobStore) -> list[str]:
    return [store.put(np.full(BLOB_BYTES // 2, number + 1, "<i2").tobytes()) for number in range(NUM_BLOBS)]


def blob_bytes(swarm: VirtualSwarm) -> int:
    return sum(map(folder_bytes, swarm.folder("a").rglob("blobs")))


async def check_that_budget_fills(swarm: VirtualSwarm, *, seconds: int) -> None:
    budget_bytes = blob_budget_bytes(swarm.signed.manifest)
    sizes = []
    for _ in range(seconds):
        await asyncio.sleep(1.0)
        sizes.append(blob_bytes(swarm))
    assert budget_bytes - 2 * BLOB_BYTES < max(sizes) <= budget_bytes


@virtual
async def test_shards_that_are_listed_as_tiny(run: Run, tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "hostile")
    index = store.put(ShardIndex(tuple((blob, 17) for blob in put_large_blobs(store))).pack())
    swarm = swarm_of(run, tmp_path, data__index=index)
    donor = HostileMember(swarm, identity(5), invited=ticket(), store=store)
    async with online([donor]), story() as tasks:
        await donor.publish(FullModelRecord(**donor.required_fields(), state="joining"))
        swarm.start(tasks, "a", step_s=3.0)
        await check_that_budget_fills(swarm, seconds=25)
        assert swarm.events("a", "snapshot_published"), "the peer still has room for its own weights"
        swarm.stop()


@virtual
async def test_snapshots_of_many_keys_that_never_arrive(run: Run, tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "hostile")
    swarm = swarm_of(run, tmp_path)
    members = [HostileMember(swarm, identity(100 + n), invited=ticket(), store=store) for n in range(NUM_BLOBS)]
    with mock.patch.object(store, "read_leaf", side_effect=UserError("withheld")):
        async with online(members), story() as tasks:
            for member, blob in zip(members, put_large_blobs(store), strict=True):
                offered = [SnapshotRef(round=50, root=blob)]
                await member.publish(
                    FullModelRecord(**member.required_fields(), state="training", round=51, snapshots=offered)
                )
            swarm.start(tasks, "a", invited=public_ticket(swarm))
            await check_that_budget_fills(swarm, seconds=28)  # each holder is tried for 4 s
            swarm.stop()


@virtual
async def test_all_stages_of_a_machine_share_the_budget_also_those_of_earlier_sessions(tmp_path: Path) -> None:
    swarm = swarm_of(tiny_run(tmp_path, model__num_layers=2), tmp_path, pipeline__stages=2)
    swarm.assign_stages(a=0, b=1)
    put_large_blobs(BlobStore(swarm.folder("a") / "stages" / "1" / "blobs"))
    async with story() as tasks:
        swarm.start(tasks, "a", "b")
        await eventually(lambda: "a" in swarm.peers and swarm.peers["a"].shown.learner is not None)
        put_large_blobs(swarm.peers["a"].shown.node.store)
        await check_that_budget_fills(swarm, seconds=1)
        swarm.stop()
