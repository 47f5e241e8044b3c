"""`amend --data`, and large datasets that are prepared during the run."""

import asyncio
import json
import re
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from typer.testing import CliRunner

from bootstrap.amendments.amending import AmendOptions
from bootstrap.amendments.data_change import token_fractions, with_plan
from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_request import RunRequest
from bootstrap.data.later_parts import LaterParts
from llm_node.cli.app import app
from model.data.reading.options import ReadOptions
from model.data.shards import between_boundaries, decode_tokens
from model.data.tokenizer import Tokenizer
from node.data.data_blobs import current_plan, data_blobs
from node.data.data_order import WorkUnit
from node.data.shard_supply import listed_shards
from node.data.work_unit_choice import WorkUnitChoice
from node.storage.home import Home
from node.storage.layout import job_file
from node.storage.private_files import copy_private_files
from protocol.blobs.store import BlobStore
from protocol.errors import ProtocolError, UserError
from protocol.identity import BlobId
from protocol.run.amendments import DataChange
from protocol.run.control import Control, pack_control, unpack_control
from protocol.run.data_plan import DataPlan, Mixture
from protocol.run.membership import WITHHELD
from protocol.run.records import LedgerState
from protocol.run.signed_manifest import SignedManifest
from protocol.run.work_units import WorkUnits
from tests.bootstrap.stories import amend, kept, public_ticket, story, swarm_of, write_texts
from tests.bootstrap.visitors import printed_ticket, refusal
from tests.llm_node.cli.runner import done
from tests.node.runs import FOR_CHATS, TINY, Run, tiny_run, write_conversations, write_corpus
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, virtual
from tests.waiting import eventually


def plan_of(swarm: VirtualSwarm) -> DataPlan:
    return current_plan(swarm.signed.manifest, swarm.controls().file.read(), swarm.store("organiser"))


def shards_of(swarm: VirtualSwarm, dataset: int) -> list[BlobId]:
    parts = plan_of(swarm).datasets[dataset].parts
    return [BlobId(shard) for part in parts for shard in listed_shards(swarm.store("organiser"), BlobId(part.index))]


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[WorkUnit]:
    """The work units that the peers take."""
    found: list[WorkUnit] = []
    take = WorkUnitChoice.take

    def recording(choice: WorkUnitChoice) -> WorkUnit | None:
        found.extend(filter(None, [unit := take(choice)]))
        return unit

    monkeypatch.setattr(WorkUnitChoice, "take", recording)
    return found


@pytest.mark.slow
@virtual
async def test_peers_follow_new_data_and_weights_also_after_being_offline_and_after_a_rollback(
    run: Run, tmp_path: Path, taken: list[WorkUnit]
) -> None:
    async def next_shards() -> set[int]:
        taken.clear()
        await eventually(lambda: len(taken) >= 12)
        return {unit.shard for unit in taken}

    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=3.0)
        await eventually(lambda: kept(swarm))
        swarm.stop("b")
        amend(swarm, f"{write_texts(tmp_path / 'new.jsonl')}:0.5")
        await asyncio.sleep(12.0)
        assert await next_shards() == {0, 1}
        (tmp_path / "new.jsonl").unlink()
        amend(swarm, "corpus:0")
        await asyncio.sleep(12.0)
        swarm.start(tasks, "b", step_s=3.0)
        swarm.start(tasks, "p", step_s=3.0, invited=public_ticket(swarm))
        assert await next_shards() == {1}
        swarm.controls().roll_back(kept(swarm)[0].approved.round)
        await eventually(lambda: len(swarm.events("a", "training")) == 2)
        assert await next_shards() == {1}
        swarm.stop()
    blobs = data_blobs(swarm.signed.manifest, swarm.controls().file.read(), swarm.store("b"))
    assert len(blobs) == 5
    assert all(map(swarm.store("b").has, blobs))


@pytest.mark.slow
@virtual
async def test_a_peer_may_evict_the_data_of_a_plan_that_was_replaced_while_it_was_offline(
    run: Run, tmp_path: Path
) -> None:
    swarm = swarm_of(run, tmp_path)
    manifest = swarm.signed.manifest
    amend(swarm, f"{write_texts(tmp_path / 'new.jsonl')}:0.99")
    (shard,) = shards_of(swarm, 1)
    async with swarm.organiser(), story():
        await swarm.live("a", max_rounds=1)
        index = plan_of(swarm).parts[1].index
        assert swarm.store("a").has(shard)
        assert not swarm.peers["a"].node.store.is_evictable(index)
        with swarm.controls().file.locked() as control:
            changed = with_plan(control, DataPlan.initial(manifest), manifest=manifest, store=swarm.store("organiser"))
            swarm.controls().file.sign(changed, ORGANISER)
        await swarm.live("a", max_rounds=3, step_s=3.0)
    assert all(map(swarm.peers["a"].node.store.is_evictable, [shard, index]))


@pytest.mark.slow
def test_held_out_conversations_are_not_added(tmp_path: Path) -> None:
    run = tiny_run(tmp_path, data=write_conversations(tmp_path / "chats.jsonl", num=60), **FOR_CHATS)
    swarm = swarm_of(run, tmp_path)
    amend(swarm, write_conversations(tmp_path / "more.jsonl", num=70))
    heldout, added = (
        {document.tobytes() for document in between_boundaries(decode_tokens(swarm.store("organiser").read(blob), 300))}
        for blob in (BlobId(run[0].manifest.data.heldout), *shards_of(swarm, 1))
    )
    assert not heldout & added
    assert len(heldout | added) == 70


def test_held_out_passages_are_cut_out_of_added_text(run: Run, tmp_path: Path) -> None:
    manifest = run[0].manifest
    heldout = run[1].read(BlobId(manifest.data.heldout))
    swarm = swarm_of(run, tmp_path)
    (write_corpus(tmp_path / "copy") / "new.txt").write_text("One more text.")
    amend(swarm, tmp_path / "copy")
    first, added = (b"".join(map(swarm.store("organiser").read, shards_of(swarm, number))) for number in (0, 1))
    for start in range(0, len(heldout), 80):
        passage = heldout[start : start + 80]
        assert added.count(passage) <= first.count(passage)  # the corpus itself repeats some passages
    assert len(added) // 2 == pytest.approx(manifest.train_tokens, rel=0.01)


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("corpus:0", "all weights are 0"),
        ("corpus:nan", "cannot be used"),
        ("stdlib:1", "leave nothing for corpus"),
        ("local", "local data"),
        ("absent.txt", "does not exist"),
    ],
)
def test_unusable_data_is_refused(run: Run, tmp_path: Path, argument: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        amend(swarm_of(run, tmp_path), argument)


def test_a_run_on_local_data_gets_no_other_data(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, data__kind="local", data__index=None, data__train_tokens=0)
    with pytest.raises(UserError, match="their own data"):
        amend(swarm, "stdlib")
    hostile = Control.initial(swarm.signed.manifest).model_copy(
        update={"data": DataChange(plan="00" * 32, epoch_units=1)}
    )
    with pytest.raises(ProtocolError, match="own data"):
        unpack_control(pack_control(hostile, ORGANISER), swarm.signed.manifest)


def large_swarm(folder: Path, source: str, length: RunLength, *, heldout: str | None = None) -> VirtualSwarm:
    store = BlobStore(folder / "blobs")
    request = RunRequest(
        name="large",
        organiser=ORGANISER.peer_id,
        model="1m",
        data=[source],
        heldout=heldout,
        reading=ReadOptions.parse(where=["rating>=4"]),
        length=length,
        overrides=TINY | {"sync.total_s": 0, "inner.step_sequences": 16},
    )
    home = Home.at(folder / "organiser")
    manifest = make_run(request, store, private=home.organiser_folder())
    copy_private_files(home.root, manifest)
    assert manifest.data.train_tokens < manifest.train_tokens / 4
    return VirtualSwarm((SignedManifest.sign(manifest, ORGANISER), store), folder)


def num_stored_texts(swarm: VirtualSwarm) -> int:
    return num_texts(swarm, [BlobId(swarm.signed.manifest.data.heldout), *shards_of(swarm, 0)])


def num_texts(swarm: VirtualSwarm, blobs: list[BlobId]) -> int:
    manifest = swarm.signed.manifest
    store = swarm.store("organiser")
    tokens = decode_tokens(b"".join(map(store.read, blobs)), 300)
    return Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer).decode(tokens.tolist()).count("#")


@pytest.mark.slow
@virtual
async def test_one_epoch_reads_a_large_dataset_once_although_its_parts_come_late(
    tmp_path: Path, taken: list[WorkUnit], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    swarm = large_swarm(tmp_path, str(write_texts(tmp_path / "all.jsonl", 300)), RunLength(epochs=1))
    async with story() as tasks:
        async with swarm.organiser():
            await swarm.until("organiser", "part_prepared")
        with pytest.raises(UserError, match="still preparing"):
            amend(swarm, "stdlib")
        peer = tasks.create_task(swarm.live("a"))
        await swarm.until("a", "waiting_for_data")
        async with swarm.organiser():
            assert (await peer).finished
    assert len(taken) == len(set(taken)) == plan_of(swarm).epoch_units(swarm.peers["a"].session.run.facts.ledger.units)
    assert {unit.epoch for unit in taken} == {0}
    assert num_stored_texts(swarm) == 300


@virtual
async def test_a_download_is_prepared_in_parts_until_it_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    monkeypatch.setattr("model.data.reading.sources.Source.is_remote", True)
    swarm = large_swarm(tmp_path, str(write_texts(tmp_path / "all.jsonl", 300)), RunLength(tokens=50_000))
    async with swarm.organiser(), story():
        await swarm.until("organiser", "part_prepared", percent=100)
    assert num_stored_texts(swarm) == 300
    assert not swarm.controls().file.read().length_changes


def test_the_sources_of_init_get_new_weights_by_being_named_again(run: Run, tmp_path: Path) -> None:
    sources = [{"name": name, "train_tokens": 9, "heldout_tokens": 80} for name in ("a.jsonl", "b.jsonl")]
    swarm = swarm_of(run, tmp_path, data__sources=sources)
    amend(swarm, f"{write_texts(tmp_path / 'a.jsonl', 50)}:3", f"{write_texts(tmp_path / 'b.jsonl')}:1")
    fractions = token_fractions(plan_of(swarm), WorkUnits.of_run(swarm.signed.manifest))
    assert fractions == pytest.approx({"a.jsonl+b.jsonl": 0.0, "a.jsonl": 0.75, "b.jsonl": 0.25})


def test_the_command_reports_the_data_the_mixture_and_the_length(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path)
    swarm.store("organiser")
    monkeypatch.setattr("llm_node.cli.commands.amend.controls_of", lambda *_: swarm.controls())
    options = ["--data", f"{write_texts(tmp_path / 'new.jsonl')}:0.3", "--epochs", "2", "--lr", "0.001"]
    result = CliRunner().invoke(
        app, ["amend", *options, "--home", str(swarm.folder("organiser"))], catch_exceptions=False
    )
    for expected in ("Data new.jsonl", "70 %  corpus", "30 %  new.jsonl", "2 times the data"):
        assert expected in result.output
    assert swarm.controls().file.read().rate_changes


@pytest.mark.slow
@virtual
async def test_later_parts_and_added_data_have_no_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    for name in ("first", "more"):
        (tmp_path / name).mkdir()
        (tmp_path / name / ".gitignore").write_text("private.jsonl")
        write_texts(tmp_path / name / "private.jsonl")
        texts = [{"text": f"{name} {number**9} password='{'Z7' * 10}{number}'", "rating": 5} for number in range(300)]
        (tmp_path / name / "a.jsonl").write_text("\n".join(map(json.dumps, texts)))
    swarm = large_swarm(tmp_path, str(tmp_path / "first"), RunLength(epochs=1))
    async with swarm.organiser(), story():
        await swarm.until("organiser", "part_prepared", percent=100)
    amend(swarm, tmp_path / "more")
    manifest = swarm.signed.manifest
    store = swarm.store("organiser")
    tokenizer = Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer)
    for dataset in (0, 1):
        tokens = decode_tokens(b"".join(map(store.read, shards_of(swarm, dataset))), manifest.model.vocab_size)
        text = tokenizer.decode(tokens.tolist())
        assert "REDACTED" in text
        assert "Z" not in text


def test_possible_secrets_are_added_only_with_the_organisers_consent(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path)
    swarm.store("organiser")
    monkeypatch.setattr("llm_node.cli.commands.amend.controls_of", lambda *_: swarm.controls())
    data = write_texts(tmp_path / "new.jsonl")
    data.write_text('{"text": "DB_PASS=swordfish"}\n' + data.read_text())
    for answer, num_datasets in (("", 1), ("n\n", 1), ("y\n", 2)):
        result = CliRunner().invoke(app, ["amend", f"--data={data}:0.3", f"--home={swarm.folder('organiser')}"], answer)
        assert "1 possible secret (new.jsonl line 1)" in result.output
        assert len(plan_of(swarm).datasets) == num_datasets
    more = write_texts(tmp_path / "more.jsonl", 50)
    more.write_text('{"text": "DB_PASS=herring"}\n' + more.read_text())
    CliRunner().invoke(app, ["amend", f"--data={more}:0.3", "--share-secrets", f"--home={swarm.folder('organiser')}"])
    assert len(plan_of(swarm).datasets) == 3


@pytest.fixture
def with_late_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> VirtualSwarm:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    monkeypatch.setattr("model.data.reading.sources.Source.is_remote", True)
    data = write_texts(tmp_path / "all.jsonl", 300)
    data.write_text(data.read_text().rstrip() + '\n{"text": "DB_PASS=swordfish", "rating": 5}\n')
    swarm = large_swarm(tmp_path, str(data), RunLength(tokens=50_000))
    assert not swarm.signed.manifest.data.has_possible_secrets
    return swarm


@pytest.mark.slow
@virtual
async def test_a_later_part_with_possible_secrets_waits_for_the_organisers_consent(
    with_late_password: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = with_late_password
    poll = LaterParts.poll

    async def poll_once_joined(parts: LaterParts) -> None:
        await swarm.until("friend", "training")
        await asyncio.sleep(10.0)
        await poll(parts)

    monkeypatch.setattr(LaterParts, "poll", poll_once_joined)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "friend", step_s=30.0)
        await eventually(lambda: "peers do not get it" in str(swarm.recorded["organiser"].texts("notice")))
        await asyncio.sleep(30.0)
        assert plan_of(swarm).prepared_fraction < 1.0
        swarm.controls().share_secrets()
        await swarm.until("organiser", "part_prepared", percent=100)
        swarm.stop_without_hand_over()


@pytest.mark.slow
@virtual
async def test_a_later_part_with_possible_secrets_closes_a_run_without_members(
    with_late_password: VirtualSwarm,
) -> None:
    swarm = with_late_password
    async with asyncio.timeout(300.0), swarm.organiser():
        await swarm.until("organiser", "part_prepared", percent=100)
        assert "--share-secrets" in str(swarm.recorded["organiser"].texts("notice"))
        assert await refusal(swarm, printed_ticket(swarm)) == WITHHELD
        swarm.controls().share_secrets()
        await asyncio.sleep(10.0)
        assert await refusal(swarm, printed_ticket(swarm)) == ""


def test_data_that_does_not_fit_the_mixture_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path)
    amend(swarm, f"{write_texts(tmp_path / 'new.jsonl', 50)}:0.3")
    monkeypatch.setattr("protocol.run.data_plan.MAX_PARTS", 2)
    (tmp_path / "word.txt").write_text("Hello.")
    for argument, reason in [
        (tmp_path / "new.jsonl", "is taken"),
        ("corpus:half", "cannot be used"),
        (write_texts(tmp_path / "copy.jsonl", 50), "has no weight"),
        (f"{tmp_path}/copy.jsonl:0.1", "in the run already"),
        (f"{tmp_path}/word.txt:0.1", "less than one sequence"),
        (f"{write_texts(tmp_path / 'third.jsonl', 60)}:0.1", "reached its limit"),
    ]:
        with pytest.raises(UserError, match=reason):
            amend(swarm, argument)
    for limit, value, reason in [
        ("bootstrap.amendments.data_change.MIN_UNIT_FILL", 100, "too small for its weight"),
        ("bootstrap.amendments.data_change.MAX_MIXTURES", 1, "reached its limit"),
    ]:
        monkeypatch.setattr(limit, value)
        with pytest.raises(UserError, match=reason):
            amend(swarm, "corpus:0.5")


@pytest.mark.parametrize("weights", [[0], [1, 1]])
def test_a_plan_whose_weights_do_not_fit_its_datasets_is_refused(run: Run, weights: list[int]) -> None:
    datasets = DataPlan.initial(run[0].manifest).datasets
    with pytest.raises(ValueError, match="does not fit"):
        DataPlan(datasets=datasets, mixtures=[Mixture(since=LedgerState(), weights=weights)])


@pytest.mark.slow
@pytest.mark.expects_warning("is missing or damaged")
@virtual
async def test_later_parts_wait_for_a_lost_job_and_keep_an_amended_length(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    monkeypatch.setattr("bootstrap.data.later_parts.RETRY_RARELY_S", 5.0)
    swarm = large_swarm(tmp_path, str(write_texts(tmp_path / "all.jsonl", 300)), RunLength(epochs=1))
    job = job_file(Home.at(tmp_path / "organiser").private_folder(swarm.signed.manifest), swarm.signed.manifest)
    moved = job.rename(tmp_path / "moved")
    async with swarm.organiser(), story():
        await eventually(lambda: "is missing or damaged" in caplog.text)
        assert re.search("`llm-node amend --data .+:1 --run [0-9a-f]{12}`", caplog.text)
        swarm.controls().amend(AmendOptions(length=RunLength(tokens=99_000)))
        moved.rename(job)
        await swarm.until("organiser", "part_prepared", percent=100)
    assert swarm.controls().file.read().length_changes[-1].total_tokens == 99_000


@pytest.mark.slow
@virtual
async def test_later_parts_leave_out_the_texts_of_a_held_out_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    data = write_texts(tmp_path / "all.jsonl", 300)
    heldout = write_texts(tmp_path / "held.jsonl", 20)
    swarm = large_swarm(tmp_path, str(data), RunLength(epochs=1), heldout=str(heldout))
    async with swarm.organiser(), story():
        await swarm.until("organiser", "part_prepared", percent=100)
    assert num_texts(swarm, shards_of(swarm, 0)) == 280


@pytest.mark.slow
async def test_a_node_that_stops_also_stops_the_thread_that_prepares_a_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.large_data.FIRST_PART_TOKENS", 1500)
    swarm = large_swarm(tmp_path, str(write_texts(tmp_path / "all.jsonl", 300)), RunLength(epochs=1))
    node = Mock(store=swarm.store("organiser"), facts=Mock(has_ended=False))
    parts = LaterParts(
        node, swarm.controls(), private=Home.at(tmp_path / "organiser").private_folder(swarm.signed.manifest)
    )
    monkeypatch.setattr(asyncio, "to_thread", to_thread := AsyncMock(side_effect=asyncio.CancelledError))
    with pytest.raises(asyncio.CancelledError):
        await parts.poll()
    prepare, *arguments = to_thread.call_args.args
    with pytest.raises(asyncio.CancelledError):
        prepare(*arguments)


@pytest.mark.parametrize("weight", ["", ":0.3"])
def test_data_that_the_run_would_hardly_read_causes_a_warning_with_a_sufficient_length(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, weight: str
) -> None:
    def add_data(swarm: VirtualSwarm, *options: str) -> str:
        swarm.store("organiser")
        monkeypatch.setattr("llm_node.cli.commands.amend.controls_of", lambda *_: swarm.controls())
        data = write_texts(tmp_path / "new.jsonl")
        return done("amend", f"--data={data}{weight}", f"--home={swarm.folder('organiser')}", *options)

    def short_run(name: str) -> VirtualSwarm:
        (tmp_path / name).mkdir()
        return swarm_of(run, tmp_path / name, sync__total_tokens=2000)

    advice = re.search(r"reading about \d+ % of new.jsonl.* --tokens (\d+)k", add_data(short_run("first")))
    assert advice
    assert "reading about" not in add_data(short_run("advised"), f"--tokens={advice[1]}k")
    assert re.search("reading about [45][0-9] %", add_data(short_run("half"), f"--tokens={int(advice[1]) / 2}k"))
