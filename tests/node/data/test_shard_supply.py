"""How a peer gets its shards, also when they are missing or damaged."""

import asyncio
import os
from pathlib import Path

import pytest

from node.data.shard_supply import MAX_DOWNLOADS, MAX_QUEUED, MAX_REPEATS, PREFETCH_S
from protocol.deadlines import RETRY_SOON_S
from protocol.errors import TransportError, UserError
from tests.node.data.shelves import NUM_SHARDS, PEER, SHARD_BYTES, SHARD_TOKENS, Shelf
from tests.protocol.samples import flip_bit, identity, manifest, virtual


@pytest.fixture
def shelf(tmp_path: Path) -> Shelf:
    return Shelf(tmp_path)


@virtual
async def test_a_shard_that_is_shorter_than_a_sequence_is_never_used(shelf: Shelf) -> None:
    short = shelf.store.put(bytes(2 * manifest().inner.sequence_tokens)), manifest().inner.sequence_tokens
    assert await shelf.supply_of((shelf.blobs[0], SHARD_TOKENS), short).choose(1) == shelf.blobs[0]
    with pytest.raises(UserError, match="shorter than one sequence"):
        shelf.supply_of(short)


@pytest.mark.parametrize("error", [TransportError("no peer has the shard"), UserError("No space left on device")])
@pytest.mark.expects_warning("prefetch_failed")
@virtual
async def test_while_a_shard_is_missing_another_one_is_used(shelf: Shelf, error: Exception) -> None:
    shelf.have(1)
    shelf.failing = error
    began_s = asyncio.get_running_loop().time()
    assert [await shelf.supply.choose(0, num_tokens=1) for _ in range(2)] == [shelf.blobs[1]] * 2
    assert asyncio.get_running_loop().time() == began_s
    assert shelf.recorded.names() == ["prefetch_failed", "shard_late"]
    shelf.failing = None
    await asyncio.sleep(RETRY_SOON_S)
    shelf.supply.prefetch([0])
    await asyncio.sleep(0.1)
    assert await shelf.supply.choose(0) == shelf.blobs[0]


@virtual
async def test_training_waits_only_once_and_briefly_for_a_slow_download(shelf: Shelf) -> None:
    shelf.have(1)
    shelf.download_s = 100.0
    began_s = asyncio.get_running_loop().time()
    assert [await shelf.supply.choose(0) for _ in range(3)] == [shelf.blobs[1]] * 3
    assert asyncio.get_running_loop().time() == pytest.approx(began_s + PREFETCH_S)
    await asyncio.sleep(100.0)
    assert await shelf.supply.choose(0) == shelf.blobs[0]


@pytest.mark.parametrize("is_organiser", [False, True])
@pytest.mark.expects_warning("prefetch_failed")
@virtual
async def test_only_the_newest_shards_stay_on_disk(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch, is_organiser: bool
) -> None:
    """But the organiser's shards may be the only ones."""
    monkeypatch.setattr("node.data.shard_supply.MAX_STORED_BYTES", 2.5 * SHARD_BYTES)
    shelf.have(3, 0, 4, 1)
    for age, number in enumerate([1, 4, 0, 3]):
        os.utime(shelf.store.path(shelf.blobs[number]), (0, 100 - age))
    unfinished = shelf.store.path(shelf.blobs[3]).rename(shelf.store.partial_path(shelf.blobs[3]))
    shelf.failing = TransportError("no peer has it")
    await shelf.supply_of(peer=identity(0).peer_id if is_organiser else PEER).choose(2)
    kept = {number for number in range(NUM_SHARDS) if shelf.store.has(shelf.blobs[number])}
    assert kept == ({0, 1, 4} if is_organiser else {1, 4})
    assert unfinished.exists() == is_organiser


@virtual
async def test_stalled_downloads_do_not_pile_up(shelf: Shelf) -> None:
    shelf.download_s = 1e6
    supply = shelf.supply_of(*((f"{number:064x}", SHARD_TOKENS) for number in range(1000)))
    num_tasks = len(asyncio.all_tasks())
    supply.prefetch(range(1000))
    await asyncio.sleep(100.0)
    assert len(shelf.fetched) == MAX_DOWNLOADS
    assert len(asyncio.all_tasks()) == num_tasks + MAX_QUEUED
    supply.stop_downloads()
    await asyncio.sleep(1.0)
    assert len(asyncio.all_tasks()) == num_tasks


@pytest.mark.expects_warning("prefetch_failed")
@virtual
async def test_without_any_shard_training_waits_until_a_download_succeeds(shelf: Shelf) -> None:
    shelf.failing = TransportError("no peer has the shard")
    choosing = asyncio.ensure_future(shelf.supply.choose(0))
    await asyncio.sleep(3.5 * RETRY_SOON_S)
    assert not choosing.done()
    assert {fields["reason"] for fields in shelf.recorded.fields("shard_unavailable")} == {str(shelf.failing)}
    shelf.failing = None
    assert await choosing == shelf.blobs[0]


@pytest.mark.expects_warning("prefetch_failed")
@virtual
async def test_a_new_peer_whose_first_shard_is_lost_for_good_takes_another(shelf: Shelf) -> None:
    shelf.lost = set(shelf.blobs[:2])
    assert await asyncio.wait_for(shelf.supply.choose(0), timeout=10 * RETRY_SOON_S) == shelf.blobs[2]


@pytest.mark.expects_warning("was damaged; it is not used")
@virtual
async def test_a_shard_that_is_damaged_on_disk_is_downloaded_again(
    shelf: Shelf, caplog: pytest.LogCaptureFixture
) -> None:
    shelf.have(0)
    flip_bit(shelf.store.path(shelf.blobs[0]))
    assert await shelf.supply.read(await shelf.supply.choose(0)) is None
    assert await shelf.supply.read(await shelf.supply.choose(0)) == shelf.swarm.read(shelf.blobs[0])
    assert caplog.text.count("was damaged") == 1


@pytest.mark.parametrize("fits", [True, False])
@virtual
async def test_a_dataset_that_fits_is_downloaded_in_full_so_that_the_run_can_end_without_the_organiser(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fits: bool
) -> None:
    monkeypatch.setattr("node.data.shard_supply.MAX_STORED_BYTES", NUM_SHARDS * SHARD_BYTES - (not fits))
    shelf = Shelf(tmp_path)
    shelf.have(0)
    shelf.lost = {shelf.blobs[1]}
    await shelf.supply.fetch_all()
    assert [shelf.store.has(blob) for blob in shelf.blobs] == [True, False] + [fits] * (NUM_SHARDS - 2)


@pytest.mark.expects_warning("prefetch_failed")
@pytest.mark.expects_warning("shard_unavailable")
@virtual
async def test_stored_shards_are_repeated_in_turn_and_only_a_few_times(shelf: Shelf) -> None:
    shelf.have(1)
    shelf.have(2)
    shelf.failing = TransportError("no peer has the shard")
    used = [await shelf.supply.choose(0, num_tokens=SHARD_TOKENS) for _ in range(2 * MAX_REPEATS)]
    assert [used.count(blob) for blob in shelf.blobs[1:3]] == [MAX_REPEATS] * 2
    waiting = asyncio.create_task(shelf.supply.choose(0, num_tokens=SHARD_TOKENS))
    await asyncio.sleep(600.0)
    assert not waiting.done()
    assert shelf.recorded.names().count("shard_unavailable") == 1
    shelf.failing = None
    assert await waiting == shelf.blobs[0]
