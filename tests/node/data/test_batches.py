"""Which sequences peers train on, and the data that they need before the first step."""

import asyncio
import contextlib
import json
import struct
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch

from model.data.shards import ShardIndex
from node.data.batches import MAX_SHARD_BYTES, LocalSource, ShardSource, open_source
from node.data.data_order import WorkUnit
from node.data.open_shards import OpenShards, shard_windows
from node.data.shard_supply import MAX_REPEATS
from node.data.work_unit_choice import WorkUnitChoice
from node.peer.language_model_workload import open_data
from node.peer.options import PeerOptions
from node.swarm.session import Session
from protocol.blobs.store import BlobStore
from protocol.deadlines import LEASE_S
from protocol.errors import DataError, TransportError, UserError
from protocol.identity import BlobId
from protocol.run.records import MAX_MARKS, Leases, LedgerState, census_name
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.virtual_time import run_virtual
from tests.events import recording
from tests.node.data.shelves import NUM_SHARDS, SHARD_SEQUENCES, Shelf
from tests.node.runs import Run, changed, write_corpus
from tests.node.virtual_swarm import neighbourhood, session_of
from tests.protocol.samples import flip_bit, of_trainer, virtual

EPOCH = NUM_SHARDS * SHARD_SEQUENCES


def choice_of(session: Session) -> WorkUnitChoice:
    return WorkUnitChoice(session.run, heartbeat_s=session.node.heartbeat_s)


@contextlib.asynccontextmanager
async def sessions_of(shelf: Shelf, folder: Path, *, num: int = 1, **sync: Any) -> AsyncIterator[list[Session]]:
    """Sessions whose clocks run. They do not read each other's records."""
    signed = SignedManifest(
        shelf.manifest.model_copy(update={"sync": shelf.manifest.sync.model_copy(update=sync)}), b""
    )
    async with neighbourhood(folder, num) as nodes:
        sessions = [session_of(signed, node, shelf.events) for node in nodes]
        for session in sessions:
            session.run.clock.start(0, {}, is_online=True)
        yield sessions


def names(sequences: torch.Tensor) -> list[tuple[int, ...]]:
    return [tuple(row) for row in sequences.tolist()]


@pytest.mark.parametrize("step_sequences", [1, 7, 1000])
@virtual
async def test_each_epoch_uses_each_sequence_once_with_steps_of_any_size(tmp_path: Path, step_sequences: int) -> None:
    shelf = Shelf(tmp_path)
    async with sessions_of(shelf, tmp_path, total_tokens=2 * shelf.manifest.data.train_tokens) as (session,):
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        used: list[tuple[int, ...]] = []
        while len(sequences := await source.next(step_sequences)):
            assert not session.run.facts.total_rounds
            used += names(sequences)
        assert session.run.facts.total_rounds == 1
    assert len(used) == 2 * EPOCH
    assert len(set(used[:EPOCH])) == len(set(used[EPOCH:])) == EPOCH
    assert used[:EPOCH] != used[EPOCH:]
    assert sorted(shelf.fetched) == sorted(shelf.blobs), "each shard must be downloaded only once"


@virtual
async def test_peers_that_merge_their_ledgers_share_an_epoch(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    async with sessions_of(shelf, tmp_path, num=2) as sessions:
        sources = [
            ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress) for session in sessions
        ]
        used: Counter[tuple[int, ...]] = Counter()
        for step in range(EPOCH // 6):
            used.update(names(await sources[step % 2].next(6)))
            sessions[1 - step % 2].run.facts.ledger.merge(sessions[step % 2].run.facts.ledger.state)
    assert len(used) == used.total() == EPOCH


@virtual
async def test_a_peer_whose_weights_lack_too_much_of_the_others_training_repeats_it_instead_of_waiting(
    tmp_path: Path,
) -> None:
    shelf = Shelf(tmp_path)
    async with sessions_of(shelf, tmp_path) as (session,):
        facts = session.run.facts
        facts.ledger.merge(LedgerState(start=MAX_MARKS))
        assert choice_of(session).take() is not None
        assert (facts.trained.state.start, facts.ledger.num_used) == (1, MAX_MARKS)


@virtual
async def test_a_peer_quietly_leaves_the_last_leases_to_their_peers_but_not_for_ever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.discovery.directory.Directory.level", 1)
    shelf = Shelf(tmp_path)
    async with sessions_of(shelf, tmp_path, total_tokens=shelf.manifest.data.train_tokens) as (session,):
        leases = Leases(
            trusted={census_name(session.run.peer): [0, 2]}, trusted_end=session.run.facts.ledger.units.total
        )
        session.run.directory.census = Mock(num_rollbacks=0, ledger=LedgerState(), leases=leases)
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        assert [len(await source.next(5)) for _ in range(2)] == [2, 0]
        assert session.progress.data_shortage is None
        await asyncio.sleep(3 * LEASE_S)
        assert len(await source.next(5)) == 5


@pytest.mark.parametrize("is_local", [False, True])
@virtual
async def test_a_peer_continues_exactly_from_its_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    monkeypatch.setattr("protocol.run.work_units.BLOCK_UNITS", 16)  # so that a work unit has several sequences
    shelf = Shelf(tmp_path)
    saved, ledger, results = None, LedgerState(), []
    for _ in range(2):
        async with sessions_of(shelf, tmp_path) as (session,):
            source = (
                LocalSource(np.arange(5000), choice=choice_of(session), progress=session.progress)
                if is_local
                else ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
            )
            source.resume(saved)
            session.run.load_weights(ledger)
            if saved is None:
                await source.next(23)
                ledger = session.run.facts.trained.state
                saved = json.loads(json.dumps(source.state_dict()))
                assert saved["work_unit"] is not None
            results.append(await source.next(50))
    assert torch.equal(*results)


@virtual
async def test_shards_are_downloaded_before_they_are_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.run.work_units.BLOCK_UNITS", 4)  # a work unit is a shard, and an epoch has two blocks
    shelf = Shelf(tmp_path)
    shelf.download_s = 1.0
    clock = asyncio.get_running_loop().time
    async with sessions_of(shelf, tmp_path) as (session,):
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        await source.next(10)
        assert len(shelf.fetched) == 1
        for _ in range(EPOCH // 10 - 1):
            await asyncio.sleep(2.0)
            began_s = clock()
            await source.next(10)
            assert clock() == began_s
    assert not shelf.recorded


@pytest.mark.expects_warning("prefetch_failed")
@virtual
async def test_while_shards_are_missing_training_goes_on_and_their_data_is_used_later(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    shelf.have(2)
    shelf.failing = TransportError("no peer has the shard")
    async with sessions_of(shelf, tmp_path, total_tokens=shelf.manifest.data.train_tokens) as (session,):
        began_s = asyncio.get_running_loop().time()
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        used = names(await source.next(1000))
        assert (len(used), asyncio.get_running_loop().time()) == (1000, began_s)
        assert session.run.facts.ledger.used_fraction == 1 / NUM_SHARDS
        assert session.progress.data_shortage == "repeating"
        shelf.failing = None
        await asyncio.sleep(60.0)
        shelf.have(*range(NUM_SHARDS))
        assert len(await source.next(1000)) >= EPOCH - SHARD_SEQUENCES
        assert session.progress.data_wait.value == pytest.approx(0.39, abs=0.01)
        await asyncio.sleep(600.0)
        assert session.progress.data_wait.value < 0.01
        assert session.run.facts.ledger.is_used_up


@pytest.mark.expects_warning("prefetch_failed")
@pytest.mark.expects_warning("shard_unavailable")
@virtual
async def test_a_peer_trains_the_work_units_that_it_has_before_it_repeats_or_waits(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    shelf.have(0, 2, 5)
    shelf.failing = TransportError("no peer has the shard")
    async with sessions_of(shelf, tmp_path, total_tokens=2 * shelf.manifest.data.train_tokens) as (session,):
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)

        def state() -> tuple[float, str | None]:
            return session.run.facts.ledger.used_fraction, session.progress.data_shortage

        for fraction in (0.25, 0.5):
            assert len(set(names(await source.next(EPOCH // 2)))) == EPOCH // 2
            assert state() == (fraction, None)
        await source.next(MAX_REPEATS * EPOCH)
        assert state() == (0.5, "repeating")
        rest = asyncio.create_task(source.next(EPOCH))
        await asyncio.sleep(60.0)
        assert state() == (0.5, "waiting")
        session.progress.count_step(loss=1.0, tokens=100, seconds=1.0, now_s=0.0)
        assert of_trainer(session.announcement.record([])).tokens_per_s == 0.0
        shelf.have(1, 3, 4)
        await rest
        assert state() == (1.0, None)
        assert of_trainer(session.announcement.record([])).tokens_per_s == 100.0


@virtual
async def test_with_local_data_the_ledger_counts_tokens(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    shelf.manifest = local((SignedManifest(shelf.manifest, b""), shelf.store))[0].manifest
    total_tokens = 3000 * shelf.manifest.inner.sequence_tokens
    async with sessions_of(shelf, tmp_path, total_tokens=total_tokens) as (session,):
        assert (
            len(await LocalSource(np.arange(5000), choice=choice_of(session), progress=session.progress).next(10_000))
            == 3000
        )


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
            session = session_of(signed, nodes[0], recording()[0])
            session.node.donors = lambda: [nodes[1].peer]  # type: ignore[method-assign]
            source, heldout = await open_source(
                session.node, run=session.run, progress=session.progress, local_data=local_data
            )
            assert len(heldout) == signed.manifest.data.heldout_tokens
            return await source.next(2)

    return run_virtual(story())


def local(run: Run) -> Run:
    """A copy of the run that trains on each volunteer's local data."""
    data = run[0].manifest.data.model_copy(update={"kind": "local", "index": None, "train_tokens": 0, "num_shards": 1})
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


@pytest.mark.expects_warning("damaged")
@virtual
async def test_a_damaged_shard_is_downloaded_again(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    shelf.have(*range(NUM_SHARDS))
    for blob in shelf.blobs:
        flip_bit(shelf.store.path(blob))
    async with sessions_of(shelf, tmp_path) as (session,):
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        assert len(await source.next(1)) == 1
    assert shelf.fetched


@virtual
async def test_a_new_peer_waits_for_the_data(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    opened = (Mock(), Mock())
    async with sessions_of(shelf, tmp_path) as (session,):
        with patch("node.peer.language_model_workload.open_source", side_effect=[TransportError("offline"), opened]):
            assert await open_data(session, PeerOptions(), node=session.node) is opened
    assert shelf.recorded.fields("waiting_for_data") == [{"reason": "offline"}]


def test_a_held_out_source_without_a_sequence_is_refused(run: Run, tmp_path: Path) -> None:
    sources = [{"name": name, "train_tokens": 0, "heldout_tokens": 1} for name in "ab"]
    with pytest.raises(UserError, match="held-out set is shorter than one sequence"):
        first_batch(changed(run, data__sources=sources), tmp_path)


@pytest.mark.expects_warning("claims a size of")
def test_a_list_of_far_more_shards_than_announced_is_not_downloaded(run: Run, store: BlobStore, tmp_path: Path) -> None:
    manifest = run[0].manifest
    for blob in run[1].blobs():
        store.take_from(run[1], blob)
    index = store.put(ShardIndex(((manifest.data.heldout, 100),) * 70_000).pack())
    with pytest.raises(TransportError, match="claims a size of"):
        first_batch(changed((run[0], store), data__index=index), tmp_path)


@virtual
async def test_data_that_is_far_smaller_than_stated_does_not_block_the_event_loop(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    data = shelf.manifest.data.model_copy(update={"train_tokens": 10**15})
    shelf.manifest = shelf.manifest.model_copy(update={"data": data})
    async with sessions_of(shelf, tmp_path, total_tokens=10**6) as (session,):
        session.run.facts.ledger.change_length(10**7)
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(source.next(1), timeout=0.1)
        assert session.progress.data_shortage == "waiting"


@pytest.mark.slow
@virtual
async def test_open_shards_are_limited_by_their_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.data.open_shards.free_memory_bytes", lambda: 0)
    shelf = Shelf(tmp_path)
    large = [(shelf.store.put(bytes(MAX_SHARD_BYTES - 2 * number)), 1000) for number in range(4)]
    async with sessions_of(shelf, tmp_path) as (session,):
        source = ShardSource(shelf.supply_of(*large), choice=choice_of(session), progress=session.progress)
        opened = weakref.WeakSet[Any]()
        for number in range(len(large)):
            source.resume({"work_unit": (0, number, 0), "num_read": 0})
            await source.next(1)
            opened.add(source.windows)
        assert len(opened) == 2


def test_a_shard_with_millions_of_conversations_is_refused_before_it_is_packed(run: Run) -> None:
    run = changed(run, tokenizer__chat_template="{{ messages }}")
    conversation = struct.pack("<3h", -(1 << 15), 1, 2)
    assert shard_windows(conversation * 100, run[0].manifest, seed="").num_sequences
    with pytest.raises(UserError, match="too many conversations"):
        shard_windows(conversation * (MAX_SHARD_BYTES // 6), run[0].manifest, seed="")


def test_conversations_are_refused_if_no_memory_is_planned_for_their_mask(run: Run) -> None:
    with pytest.raises(UserError, match="no chat template"):
        shard_windows(struct.pack("<3h", -(1 << 15), 1, 2) * 100, run[0].manifest, seed="")


def test_a_heldout_set_that_is_larger_than_announced_is_refused(run: Run, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="larger than its manifest says"):
        first_batch(run=changed(run, data__heldout_tokens=17), folder=tmp_path, local_data=None)


@virtual
async def test_a_batch_of_many_work_units_can_be_cancelled(tmp_path: Path) -> None:
    shelf = Shelf(tmp_path)
    async with sessions_of(shelf, tmp_path, total_tokens=100_000) as (session,):
        source = LocalSource(np.arange(500), choice=choice_of(session), progress=session.progress)
        reading = asyncio.create_task(source.next(1000))
        await asyncio.sleep(0.0)
        assert reading.cancel()


@pytest.mark.parametrize("has_spare_ram", [True, False])
@virtual
async def test_each_shard_is_opened_once_in_an_epoch_if_ram_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_spare_ram: bool
) -> None:
    opening = Mock(wraps=shard_windows)
    monkeypatch.setattr("node.data.open_shards.shard_windows", opening)
    monkeypatch.setattr("node.data.open_shards.OPEN_SHARDS_BYTES", 1)
    monkeypatch.setattr("node.data.open_shards.free_memory_bytes", lambda: has_spare_ram << 40)
    shelf = Shelf(tmp_path)
    async with sessions_of(shelf, tmp_path, total_tokens=shelf.manifest.data.train_tokens) as (session,):
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        used = [name for _ in range(EPOCH // 4) for name in names(await source.next(4))]
        source.stop_downloads()
    assert len(set(used)) == EPOCH
    assert (opening.call_count == NUM_SHARDS) == has_spare_ram


@virtual
async def test_the_shards_of_the_next_step_are_opened_during_this_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opening = Mock(wraps=shard_windows)
    monkeypatch.setattr("node.data.open_shards.shard_windows", opening)
    shelf = Shelf(tmp_path)
    shelf.have(*range(NUM_SHARDS))
    async with sessions_of(shelf, tmp_path) as (session,):
        source = ShardSource(shelf.supply, choice=choice_of(session), progress=session.progress)
        await source.next(1)
        for _ in range(40):
            await asyncio.sleep(0.01)
            num_opened = opening.call_count
            await source.next(1)
            assert opening.call_count == num_opened
        source.stop_downloads()
    assert opening.call_count == NUM_SHARDS


@virtual
async def test_opening_later_epochs_ahead_does_not_close_the_current_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opening = Mock(wraps=shard_windows)
    monkeypatch.setattr("node.data.open_shards.shard_windows", opening)
    shelf = Shelf(tmp_path)
    shelf.have(0)
    units = [WorkUnit(epoch, 0, part, 2) for epoch in range(4) for part in range(2)]
    async with sessions_of(shelf, tmp_path) as (session,):
        shards = OpenShards(shelf.supply, choice_of(session), uses_spare_ram=False)
        for number, unit in enumerate(units):
            assert await shards.get(shelf.blobs[0], unit.epoch) is not None
            shards.open_ahead(units[number + 1 :])  # a GPU reads a small dataset several times in a few seconds
            await asyncio.sleep(0.01)
    assert opening.call_count == 4
