"""A site whose conversations are longer than the run's sequences uses a length of its own."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from bootstrap.creation.data_defaults import length_with_margin
from bootstrap.creation.new_run import make_run
from llm_node.results.evaluation import heldout_tokens, text_batches
from llm_node.results.objective_loss import mean_loss
from llm_node.results.trained_model import TrainedModel
from model.data.local_data import LocalData, read_local_data
from model.data.reading.options import DEFAULT_READING
from model.data.sequence_length import length_limit
from model.data.tokenizer import Tokenizer
from model.training.memory_estimate import MEMORY_MARGIN
from node.learners.full_model_learner import FullModelLearner
from node.peer.options import PeerOptions
from protocol.blobs.store import BlobStore
from protocol.run.signed_manifest import SignedManifest
from protocol.run.step_rule import StepConditions, step_settings, with_sequence_tokens
from tests.bootstrap.creation.requests import request
from tests.model.data.reading.files import jsonl, written
from tests.model.shapes import spelled
from tests.node.learners.cluster.clusters import cluster_of
from tests.node.learners.learners import learner_of
from tests.node.runs import FOR_CHATS, TINY, Run, changed, write_conversations, write_corpus
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

SETTINGS = {name: value for name, value in TINY.items() if not name.endswith("sequence_tokens")} | {"sync.min_peers": 1}


def local_run(folder: Path, public: Path, settings: dict[str, Any], **changes: Any) -> Run:
    store = BlobStore(folder / "blobs")
    wanted = request(folder, data=["local"], heldout=str(public), overrides=SETTINGS | settings, **changes)
    return SignedManifest.sign(make_run(wanted, store), ORGANISER), store


@pytest.fixture(scope="module")
def short_run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Its batches have 4 sequences of 64 tokens."""
    folder = tmp_path_factory.mktemp("short")
    return local_run(folder, write_conversations(folder / "public.jsonl", num=60), FOR_CHATS)


def chats(folder: Path, sizes: list[int]) -> Path:
    """Conversations with a few more tokens than these."""
    records = [{"prompt": "~" * size + spelled(number), "completion": "Fine."} for number, size in enumerate(sizes)]
    return written(folder / "mine.jsonl", jsonl(*records))


def read(run: Run, path: Path) -> LocalData:
    manifest = run[0].manifest
    tokenizer_json = run[1].read(manifest.tokenizer_blob)
    return read_local_data(path, manifest, tokenizer_json, reading=DEFAULT_READING, limit=length_limit(manifest))


@pytest.mark.slow
def test_long_conversations_are_trained_counted_and_measured_whole(short_run: Run, tmp_path: Path) -> None:
    run = changed(short_run, sync__total_rounds=0, sync__total_tokens=12 * 128)
    swarm = VirtualSwarm(run, tmp_path)
    swarm.train("a", local_data=chats(tmp_path, [112] * 30))
    assert swarm.events("a", "local_data_read") == [{"sequence_tokens": 128}]
    assert swarm.events("a", "training")[0]["micro_batch_size"] == 2
    peer = swarm.peers["a"]
    assert (peer.progress.tokens, peer.session.run.facts.trained.num_steps) == (12 * 128, 6)

    learner = peer.learner
    assert isinstance(learner, FullModelLearner)
    manifest, store = run[0].manifest, run[1]
    weights = learner.flat.views(learner.flat.theta.clone())
    assert learner.evaluate(weights) == pytest.approx(learner_of(manifest, store).evaluate(weights), abs=1e-5)

    tokenizer_json = store.read(manifest.tokenizer_blob)
    trained = TrainedModel(
        manifest=manifest,
        model=learner.trainer.backend.model,
        tokenizer=Tokenizer(tokenizer_json),
        tokenizer_json=tokenizer_json,
        round=1,
        run_folder=swarm.folder("a"),
    )
    batches = text_batches(trained, heldout_tokens(trained, store))
    assert batches[0].shape[1] == 128 + 1
    assert mean_loss(trained, batches) == pytest.approx(learner.local_loss(weights), abs=1e-5)


def test_public_text_has_the_same_loss_with_any_length(run: Run) -> None:
    trainer = learner_of(run[0].manifest, run[1]).trainer
    losses = trainer.heldout_losses()
    trainer.sequence_tokens *= 2
    assert trainer.heldout_losses() == losses


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("sizes", "length", "message"),
    [
        ([5, 10], 64, "skipped 0"),
        ([5, 112], 128, "sequences of 128 tokens instead of the run's 64"),
        ([112] * 100 + [600], 624, "skipped 0"),
        ([5, 2000], 64, "longer than the model's context of 1,024 tokens"),
    ],
)
def test_the_length_fits_all_conversations_within_the_context(
    short_run: Run, tmp_path: Path, sizes: list[int], length: int, message: str
) -> None:
    data = read(short_run, chats(tmp_path, sizes))
    assert (data.sequence_tokens, len(data.documents)) == (length, sum(size < length for size in sizes))
    assert message in data.summary


def test_sequences_are_only_as_long_as_the_memory_allows(
    short_run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = short_run[0].manifest
    estimate = PeerOptions(threads=1).estimate_memory(with_sequence_tokens(manifest, 900))
    free_bytes = int(MEMORY_MARGIN * estimate.min_bytes())
    monkeypatch.setattr(
        PeerOptions, "estimate_memory", lambda _, run, *__: replace(estimate, manifest=run, free_bytes=free_bytes)
    )
    swarm = VirtualSwarm(short_run, tmp_path)
    swarm.train("a", local_data=chats(tmp_path, [112, 950]), max_rounds=1)
    assert swarm.events("a", "local_data_read") == [{"sequence_tokens": 128}]
    assert "more memory" in length_limit(manifest, affordable_tokens=512).advice


@pytest.mark.slow
def test_with_noise_the_length_does_not_depend_on_the_data(short_run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(short_run, tmp_path)
    swarm.train("a", local_data=chats(tmp_path, [5, 112]), max_rounds=1, noise=0.2)
    assert swarm.events("a", "local_data_read") == [{"sequence_tokens": 64}]
    assert "--set inner.sequence_tokens" in length_limit(short_run[0].manifest, has_noise=True).advice


@pytest.mark.slow
def test_several_ranks_train_long_sequences_like_one(
    short_run: Run, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    run = changed(short_run, sync__total_rounds=0, sync__total_tokens=4 * 128)
    alone, together = (VirtualSwarm(run, tmp_path_factory.mktemp(name)) for name in ("alone", "together"))
    data = chats(tmp_path, [112] * 30)
    alone.train("a", local_data=data)
    with cluster_of(2) as cluster:
        together.train("a", local_data=data, cluster=cluster)
    assert together.summaries["a"].heldout_loss_end == pytest.approx(alone.summaries["a"].heldout_loss_end, abs=1e-3)


def test_one_short_conversation_is_padded(short_run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(short_run, tmp_path)
    swarm.train("a", local_data=chats(tmp_path, [5]), max_rounds=1)
    assert swarm.peers["a"].progress.tokens > 0


def test_the_learning_rate_follows_the_tokens_of_a_batch(short_run: Run) -> None:
    manifest = short_run[0].manifest
    longer = step_settings(manifest, StepConditions(fixed_sequences=1, sequence_tokens=8 * 64))
    usual = step_settings(manifest, StepConditions(fixed_sequences=8))
    assert (longer.batch_tokens, longer.learning_rate) == (usual.batch_tokens, usual.learning_rate)


@pytest.mark.slow
def test_the_default_length_has_a_margin_over_the_conversations_of_the_organiser(tmp_path: Path) -> None:
    assert [length_with_margin([[10], [longest]]) for longest in (63, 100, 900)] == [128, 208, 1024]
    public = write_conversations(tmp_path / "public.jsonl", num=60)
    own = chats(tmp_path, [200] * 5)
    run = local_run(tmp_path, public, {"model.max_sequence_tokens": 512}, own_data=str(own))
    assert 2 * 200 < run[0].manifest.sequence_tokens < run[0].manifest.model.max_sequence_tokens == 512


def test_a_model_for_plain_text_claims_no_longer_context_than_it_learns(tmp_path: Path) -> None:
    signed, _ = local_run(tmp_path, write_corpus(tmp_path / "public"), FOR_CHATS)
    assert signed.manifest.model.max_sequence_tokens == 64
