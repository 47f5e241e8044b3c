"""Where training batches come from, also when data is missing or damaged."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest
import torch

from model.data.shards import ShardIndex, token_dtype
from node.training.batches import MAX_DOWNLOADS, RETRY_S, LocalSource, ShardSource, open_source
from protocol.blobs import BlobStore
from protocol.errors import DataError, TransportError, UserError
from protocol.identity import BlobId
from protocol.signed_manifest import SignedManifest
from protocol.simulated.virtual_time import run_virtual
from tests.node.runs import Run, write_corpus
from tests.node.virtual_swarm import neighbourhood, recording, session_of
from tests.protocol.samples import flip_bit, identity, manifest, stall, virtual

PEER = identity(0).peer_id
NUM_SHARDS = 6


class Shelf:
    """A source with six small shards. They are downloaded from `swarm`, which has them all, to `store`.

    All tokens of a shard are its number. If `failing` is set, downloads raise it.
    """

    def __init__(self, folder: Path) -> None:
        self.swarm, self.store = BlobStore(folder / "swarm"), BlobStore(folder / "own")
        dtype = token_dtype(512)
        shards = [np.full(500, number, dtype).tobytes() for number in range(NUM_SHARDS)]
        self.blobs = [self.swarm.put(shard) for shard in shards]
        self.fetched: list[BlobId] = []
        self.failing: Exception | None = None
        self.events, self.recorded = recording()
        self.source = self.source_of(*((str(blob), 500) for blob in self.blobs))

    def source_of(self, *shards: tuple[str, int]) -> ShardSource:
        """A source with other shards, each given by its blob and its number of tokens."""
        options: Any = {"store": self.store, "fetch": self._fetch, "events": self.events}
        return ShardSource(ShardIndex(shards), manifest=manifest(), peer=PEER, **options)

    async def _fetch(self, blob: BlobId) -> None:
        self.fetched.append(blob)
        if self.failing is not None:
            raise self.failing
        self.store.put(self.swarm.read(blob))

    def have(self, *numbers: int) -> None:
        """Store these shards here."""
        for number in numbers:
            self.store.put(self.swarm.read(self.blobs[number]))

    def assigned(self, round: int) -> int:
        """The number of the shard that this peer should use in a round."""
        return self.blobs.index(self.source.shard_of(round))

    async def read(self, round: int) -> int:
        """The number of the shard that the batches of a round really come from."""
        batch = (await self.source.batches(round)).next(3)
        (number,) = set(batch.reshape(-1).tolist())
        return int(number)


@pytest.fixture
def shelf(tmp_path: Path) -> Shelf:
    return Shelf(tmp_path)


@virtual
async def test_each_round_uses_its_assigned_shard(shelf: Shelf) -> None:
    numbers = []
    for round in range(100):
        await shelf.source.prefetch(round)
        numbers.append(await shelf.read(round))
    assert numbers == [shelf.assigned(round) for round in range(100)]
    assert set(numbers) == set(range(NUM_SHARDS))
    assert len(shelf.fetched) == NUM_SHARDS, "each shard must be downloaded only once"


@virtual
async def test_a_shard_that_is_shorter_than_a_sequence_is_never_used(shelf: Shelf) -> None:
    """The last shard of a run holds the rest of the text, which may be very short."""
    least = manifest().inner.sequence_tokens
    short = shelf.store.put(np.zeros(least, token_dtype(512)).tobytes())
    mixed = shelf.source_of((str(shelf.blobs[0]), 500), (str(short), least))
    assert {mixed.shard_of(round) for round in range(50)} == {shelf.blobs[0]}
    shelf.failing = TransportError("no peer has the shard")
    waiting = asyncio.create_task(mixed.batches(0))
    await asyncio.sleep(2 * RETRY_S)
    assert not waiting.done(), "the short shard must not be used instead"
    shelf.failing = None
    assert (await waiting).num_sequences > 0
    with pytest.raises(UserError, match="shorter than one sequence"):
        shelf.source_of((str(short), least))


@virtual
async def test_batches_are_the_same_after_a_restart(shelf: Shelf) -> None:
    first = (await shelf.source.batches(5)).next(4)
    again = await shelf.source.batches(5)
    assert torch.equal(again.next(4), first)


@virtual
async def test_prefetch_downloads_a_missing_shard_and_reports_errors_as_events(shelf: Shelf) -> None:
    await shelf.source.prefetch(1)
    await shelf.source.prefetch(1)
    assert shelf.fetched == [shelf.source.shard_of(1)]
    other = next(round for round in range(2, 50) if shelf.assigned(round) != shelf.assigned(1))
    for error in (TransportError("no peer has the shard"), UserError("the disk is full")):
        shelf.failing = error
        await shelf.source.prefetch(other)
    assert [name for name, _ in shelf.recorded] == ["prefetch_failed"] * 2


@pytest.mark.parametrize("error", [TransportError("no peer has the shard"), UserError("No space left on device")])
@virtual
async def test_while_the_assigned_shard_is_missing_another_one_is_used(shelf: Shelf, error: Exception) -> None:
    round = next(round for round in range(50) if shelf.assigned(round) not in (1, 4))
    shelf.have(1, 4)
    shelf.failing = error
    began_s = asyncio.get_running_loop().time()
    assert await shelf.read(round) in (1, 4)
    assert asyncio.get_running_loop().time() == began_s, "training must not wait for the network"
    assert [name for name, _ in shelf.recorded] == ["shard_late"]
    shelf.failing = None
    await shelf.source.prefetch(round)
    assert await shelf.read(round) == shelf.assigned(round)


@pytest.mark.parametrize("is_organiser", [False, True])
@pytest.mark.parametrize(("limit", "value"), [("MAX_SHARDS", 2), ("MAX_STORED_BYTES", 2500)])
@virtual
async def test_only_the_newest_shards_stay_on_disk(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch, is_organiser: bool, limit: str, value: int
) -> None:
    """But the organiser's shards may be the only ones."""
    monkeypatch.setattr(f"node.training.batches.{limit}", value)
    monkeypatch.setattr(shelf.source, "_peer", manifest().organiser if is_organiser else identity(1).peer_id)
    shelf.have(3, 0, 4, 1)
    for age, number in enumerate([1, 4, 0, 3]):
        os.utime(shelf.store.path(shelf.blobs[number]), (0, 100 - age))
    unfinished = shelf.store.path(shelf.blobs[3]).rename(shelf.store.partial_path(shelf.blobs[3]))
    shelf.failing = TransportError("no peer has it")
    # A round can last a day, so the limits must also hold between its parts.
    await shelf.source.prefetch(
        0, next(part for part in range(1, 50) if shelf.source.shard_of(0, part) == shelf.blobs[2])
    )
    kept = {number for number in range(NUM_SHARDS) if shelf.store.has(shelf.blobs[number])}
    assert kept == ({0, 1, 4} if is_organiser else {1, 4})
    assert unfinished.exists() == is_organiser


@virtual
async def test_a_peer_stores_no_more_data_than_the_manifest_announces(shelf: Shelf) -> None:
    understated = manifest(data=manifest().data.model_dump() | {"train_tokens": 1000})
    options: Any = {"store": shelf.store, "fetch": shelf._fetch, "events": shelf.events}
    index = ShardIndex(tuple((blob, 500) for blob in shelf.blobs))
    source = ShardSource(index, manifest=understated, peer=identity(1).peer_id, **options)
    for round in range(30):
        await source.prefetch(round)
    assert len(shelf.store.blobs()) == 3, "two shards, and the last download"


@virtual
async def test_stalled_downloads_do_not_pile_up(shelf: Shelf) -> None:
    fetch = AsyncMock(side_effect=stall)
    index = ShardIndex(tuple((f"{number:064x}", 500) for number in range(1000)))
    source = ShardSource(index, manifest=manifest(), peer=PEER, store=shelf.store, fetch=fetch, events=shelf.events)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*(source.prefetch(0, part) for part in range(50))), 100.0)
    assert fetch.call_count == MAX_DOWNLOADS


@virtual
async def test_without_any_shard_training_waits_until_a_download_succeeds(shelf: Shelf) -> None:
    shelf.failing = TransportError("no peer has the shard")
    reading = asyncio.ensure_future(shelf.read(0))
    await asyncio.sleep(3.5 * RETRY_S)
    assert not reading.done()
    assert [(name, fields["fallback"]) for name, fields in shelf.recorded] == [("shard_unavailable", False)] * 4
    shelf.failing = None
    assert await reading == shelf.assigned(0)


@virtual
async def test_a_shard_that_is_damaged_on_disk_is_downloaded_again(shelf: Shelf) -> None:
    number = shelf.assigned(0)
    shelf.have(number)
    flip_bit(shelf.store.path(shelf.blobs[number]))
    assert await shelf.read(0) == number
    assert shelf.fetched == [shelf.blobs[number]]
    assert [name for name, _ in shelf.recorded] == ["blob_damaged"]


async def test_batches_from_local_data_differ_between_rounds_and_are_the_same_after_a_restart() -> None:
    tokens = np.arange(300, dtype=np.uint16)
    source = LocalSource(tokens, seed="x", sequence_tokens=16)
    await source.prefetch(1)
    first, second = (await source.batches(1)).next(4), (await source.batches(2)).next(4)
    assert first.shape == (4, 17)
    assert not torch.equal(first, second)
    assert torch.equal((await source.batches(1)).next(4), first)


# ---- before the first step


def first_batch(run: Run, folder: Path, *, local_data: Path | None = None, with_blobs: bool = True) -> torch.Tensor:
    """Open the source of a peer that has no data, and return two sequences.

    Args:
        local_data: folder with the peer's text.
        with_blobs: whether another peer has the run's data.
    """

    async def story() -> torch.Tensor:
        signed, store = run
        async with neighbourhood(folder, 2) as nodes:
            if with_blobs:
                for blob in store.blobs():
                    nodes[1].store.put(store.read(blob))
            session = session_of(signed, nodes[0], recording()[0], folder=None)
            session.service.donors = lambda: [nodes[1].peer]  # type: ignore[method-assign]
            source, heldout = await open_source(session, local_data=local_data)
            assert len(heldout) == signed.manifest.data.heldout_tokens
            return (await source.batches(0)).next(2)

    return run_virtual(story())


def local(run: Run) -> Run:
    """The same run, but trained on each volunteer's local data."""
    data = run[0].manifest.data.model_copy(update={"kind": "local", "index": None, "train_tokens": 0})
    return SignedManifest(run[0].manifest.model_copy(update={"data": data}), b""), run[1]


def test_all_data_is_downloaded_from_other_peers(run: Run, tmp_path: Path) -> None:
    assert first_batch(run, tmp_path).shape == (2, run[0].manifest.inner.sequence_tokens + 1)


def test_data_that_no_peer_has_is_a_network_error(run: Run, tmp_path: Path) -> None:
    with pytest.raises(TransportError):
        first_batch(run, tmp_path, with_blobs=False)


def test_a_local_run_trains_on_the_files_of_the_volunteer(run: Run, tmp_path: Path) -> None:
    batch = first_batch(local(run), tmp_path, local_data=write_corpus(tmp_path / "mine"))
    assert batch.shape == (2, run[0].manifest.inner.sequence_tokens + 1)


def test_a_tokenizer_cannot_repeat_the_local_data(run: Run, store: BlobStore, tmp_path: Path) -> None:
    private = local(run)[0].manifest
    document = json.loads(run[1].read(private.tokenizer_blob))
    text = {"Sequence": {"id": "A", "type_id": 0}}
    document["post_processor"] = {"type": "TemplateProcessing", "single": [text] * 20, "pair": [], "special_tokens": {}}
    store.put(run[1].read(BlobId(private.data.heldout)))
    tokenizer = private.tokenizer.model_copy(update={"blob": store.put(json.dumps(document).encode())})
    hostile = SignedManifest(private.model_copy(update={"tokenizer": tokenizer}), b""), store
    with pytest.raises(DataError, match="it may repeat the text; join another run"):
        first_batch(hostile, tmp_path, local_data=write_corpus(tmp_path / "mine"))


def test_local_data_is_refused_in_a_run_on_public_text(run: Run, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="join without --data"):
        first_batch(run, tmp_path, local_data=write_corpus(tmp_path / "mine"))


@pytest.mark.parametrize("kind", ["none named", "missing", "empty", "not text", "too short"])
def test_a_local_run_refuses_a_folder_without_usable_text(run: Run, tmp_path: Path, kind: str) -> None:
    folder = tmp_path / "mine"
    if kind != "missing":
        folder.mkdir()
    if kind == "not text":
        (folder / "picture.bin").write_bytes(bytes(range(256)) * 10)
    if kind == "too short":
        (folder / "one.txt").write_text("a")
    with pytest.raises((UserError, DataError)) as caught:
        first_batch(local(run), tmp_path, local_data=None if kind == "none named" else folder)
    assert "\n" not in str(caught.value)
    assert ("--data" if kind == "none named" else "mine") in str(caught.value)
