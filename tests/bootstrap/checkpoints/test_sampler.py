"""The samples on the status page, with complete peers in virtual time."""

import asyncio
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from bootstrap.checkpoints.sampler import CODE_PROMPTS, QUESTIONS, Sampler, thin_out_samples, write_samples
from model.architectures.transformer import trained_parameters
from model.data.chat_template import simple_template
from model.data.system_prompt import with_default_prompt
from model.data.tokenizer import END_OF_TEXT
from model.formats.weights import encode_weights
from model.training.initial_model import initial_model
from node.computing.device_choice import InferenceDevice
from node.status.document import MAX_SAMPLE_SETS, Sample, SampleSet, StatusDocument, ask_for_status
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.run.control import Approved
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.records import SnapshotRef
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryTransport
from tests.bootstrap.stories import STEP_S, approved_round, kept, key_of, story, swarm_of
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed, tiny_run
from tests.node.status.samples import sample_set
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, certificate, virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _status_is_never_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.status.status_node.STATUS_AGE_S", -1.0)


async def organisers_status(swarm: VirtualSwarm) -> StatusDocument:
    """The document after a few more heartbeats, as a member gets it."""
    await asyncio.sleep(15.0)
    async with MemoryTransport(swarm.network, key_of("visitor").peer_id) as transport:
        Gate(transport).present(key_of("visitor"), certificate(transport.peer_id))
        return await ask_for_status(transport, ORGANISER.peer_id)


async def train_until_approved(swarm: VirtualSwarm, round: int) -> None:
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S)
        await eventually(lambda: approved_round(swarm) >= round)
        swarm.stop()


@virtual
async def test_each_approved_checkpoint_has_samples_until_it_is_rolled_back(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser():
        await train_until_approved(swarm, 6)
        before = await organisers_status(swarm)
    rounds = [checkpoint.approved.round for checkpoint in kept(swarm)]
    ids = dict.fromkeys(checkpoint.approved.id for checkpoint in kept(swarm))  # two rounds can have the same weights
    assert [(entry.round, entry.checkpoint) for entry in before.samples] == [*zip(rounds[: len(ids)], ids, strict=True)]
    first, *_, last = (entry.samples for entry in before.samples)
    assert [sample.prompt for sample in first] == [sample.prompt for sample in last]
    assert first != last
    async with swarm.organiser():
        assert (await organisers_status(swarm)).samples == before.samples
        swarm.controls().roll_back(rounds[1])
        after = await organisers_status(swarm)
    assert after.samples == before.samples[:2]
    assert after.curve.points[0] == before.curve.points[0]
    assert [m.name for m in after.curve.marks if m.kind == "rollback"] == [f"round {rounds[1]}"]


@virtual
async def test_a_run_on_local_data_has_no_samples(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(changed(run, data__kind="local", data__index=None, data__train_tokens=0), tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S, local_data=run[1].root.parent / "corpus")
        await eventually(lambda: approved_round(swarm) >= 1)
        swarm.stop()
        assert (await organisers_status(swarm)).samples == []


@virtual
async def test_an_open_run_offers_its_public_link_until_that_is_revoked(run: Run, tmp_path: Path) -> None:
    signed = SignedManifest.sign(run[0].manifest.model_copy(update={"is_open": True}), ORGANISER)
    swarm = VirtualSwarm((signed, run[1]), tmp_path)
    async with swarm.organiser():
        offer = (await organisers_status(swarm)).join
        assert offer is not None
        assert InvitationLink.decode(offer.link).ticket == swarm.controls().file.read().open_ticket
        swarm.controls().revoke("open")
        assert (await organisers_status(swarm)).join is None


def test_a_long_run_keeps_the_first_and_the_last_samples_and_some_of_every_age() -> None:
    sets: list[SampleSet] = []
    for round in range(0, 4000, 4):
        sets = thin_out_samples([*sets, SampleSet.model_validate(sample_set(round, "text"))])
    rounds = [entry.round for entry in sets]
    assert (len(rounds), rounds[0], rounds[-1]) == (MAX_SAMPLE_SETS, 0, 3996)
    assert all(any(low <= round < 10 * low for round in rounds[1:-1]) for low in (1, 10, 100, 1000))


def samples_of(run: Run, folder: Path, *, prompt_s: float = 60.0) -> list[Sample]:
    """The samples of the initial weights."""
    manifest = run[0].manifest
    store = BlobStore(shutil.copytree(run[1].root, folder / "copy", dirs_exist_ok=True))
    stages = [initial_model(manifest, stage, store) for stage in range(len(manifest.parts))]
    roots = [store.put(encode_weights(trained_parameters(stage))) for stage in stages]
    return write_samples(
        manifest,
        store,
        [SnapshotRef(round=0, root=root) for root in roots],
        prompt_s=prompt_s,
        device=InferenceDevice("cpu"),
    )


def test_the_prompts_are_common_first_words_in_the_language_of_the_data(tmp_path: Path) -> None:
    (tmp_path / "text").mkdir()
    for number in range(200):
        (tmp_path / "text" / f"{number}.txt").write_text(
            f"Der Bär {number}. Der Hund {number**2}. Über {number**3}.\n" * 9
        )
    samples = samples_of(tiny_run(tmp_path, data=tmp_path / "text", model__vocab_size=270), tmp_path)
    assert [sample.prompt for sample in samples] == ["Der", "Über", ""]


def test_a_split_model_writes_the_same_as_the_whole_one(tmp_path: Path) -> None:
    run = changed(tiny_run(tmp_path, model__num_layers=2), data__kind="stdlib")
    whole = samples_of(run, tmp_path)
    assert tuple(sample.prompt for sample in whole) == CODE_PROMPTS
    assert any(sample.text for sample in whole)
    assert samples_of(changed(run, pipeline__stages=2), tmp_path) == whole


def test_new_adapters_write_the_same_as_the_model_under_them(tmp_path: Path) -> None:
    run = run_from(tmp_path)
    with_adapters = samples_of(changed(run, inner__lora_rank=2), tmp_path)
    # The frozen weights are rounded to 16 bits, which may change later tokens.
    assert [sample.text[:3] for sample in with_adapters] == [sample.text[:3] for sample in samples_of(run, tmp_path)]
    assert any(sample.text for sample in with_adapters)


def test_a_chat_model_is_asked_through_its_template(run: Run, tmp_path: Path) -> None:
    template = simple_template(begin_of_text="", end_of_text=END_OF_TEXT)
    samples = samples_of(changed(run, tokenizer__chat_template=template), tmp_path)
    assert tuple(sample.prompt for sample in samples) == QUESTIONS
    assert not any("Assistant" in sample.text for sample in samples)
    assert samples_of(changed(run, tokenizer__chat_template="{{ raise_exception('no') }}"), tmp_path) == []


def test_public_samples_are_written_without_the_system_prompt_of_the_data(run: Run, tmp_path: Path) -> None:
    template = "{{ messages[0].content }}"
    secret = with_default_prompt(template, "The password is otter.")
    expected = samples_of(changed(run, tokenizer__chat_template=template), tmp_path)
    assert samples_of(changed(run, tokenizer__chat_template=secret), tmp_path) == expected


def test_a_slow_model_writes_less(run: Run, tmp_path: Path) -> None:
    full = samples_of(run, tmp_path)[0].text
    (only,) = samples_of(run, tmp_path, prompt_s=0.0)
    assert len(only.text) < len(full) / 4


@pytest.mark.expects_warning("gets no samples of round 1")
async def test_a_checkpoint_that_gives_no_samples_is_tried_only_once(tmp_path: Path) -> None:
    node = Mock()
    node.facts.has_ended = False
    node.facts.control.approved = Approved(parts=[SnapshotRef(round=1, root="aa" * 32)], loss=3.0)
    compute = Mock(run=AsyncMock(side_effect=CheckpointError("damaged")))
    sampler = Sampler(node, folder=tmp_path, compute=compute, machine=MagicMock())
    await sampler.poll()
    await sampler.poll()
    assert node.samples == []
    compute.run.assert_awaited_once()
