"""What a run with --keep-skills rehearses, who may see that, and which runs are refused."""

import random
from pathlib import Path
from typing import Any

import pytest
import torch

from bootstrap.creation.general_prompts import GENERAL_PROMPTS
from bootstrap.creation.new_run import make_run, run_data
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.forgetting import GENERAL_QUESTIONS
from llm_node.results.trained_model import TrainedModel, load_trained
from model.data.overlap import without_mask
from model.data.rehearsal import as_sequences
from model.formats.checkpoint import save_checkpoint
from model.formats.rehearsal_file import read_rehearsal
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home, blobs_of
from node.swarm.control_file import ControlFile
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest
from tests.bootstrap.creation.prepared import write_records
from tests.bootstrap.creation.requests import request
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import publish
from tests.model.training.keeping_runs import chat_model, few_prompts
from tests.node.learners.cluster.clusters import learner_on
from tests.node.learners.learners import backend_of, batches_of, step
from tests.node.runs import changed
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.slow

SETTINGS = {"inner.sequence_tokens": 80, "inner.lr": 0.01, "inner.step_sequences": 4, "inner.warmup_steps": 0}


def rows(word: str, answer: str, numbers: range = range(100)) -> list[dict[str, str]]:
    return [{"prompt": f"{word} {number}", "completion": answer} for number in numbers]


def trained_for(manifest: Manifest, store: BlobStore, *, num_steps: int, **settings: Any) -> FullModelLearner:
    learner = learner_on(None, changed((SignedManifest.sign(manifest, ORGANISER), store), **settings))
    batches = batches_of(manifest, store)
    for _ in range(num_steps):
        step(learner, batches)
    return learner


def begun(folder: Path, model: Path, records: list[dict[str, str]], **changes: Any) -> TrainedModel:
    data = [str(write_records(folder / "rows.jsonl", records))]
    with few_prompts():
        return started(folder, model=str(model), rank=8, data=data, settings=SETTINGS, **changes)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """It has the `base`, a `home`, and the `adapters` of a run that has learnt to answer "Quokka" with "xyz"."""
    folder = tmp_path_factory.mktemp("earlier")
    first = begun(folder, chat_model(folder / "base"), rows("Quokka", "xyz"))
    assert first.run_folder
    weights = trained_for(first.manifest, blobs_of(first.run_folder), num_steps=20).flat.theta
    meta = {"round": 2, "tokens": 0, "losses": {}, "num_rollbacks": 0, "ledger": "{}", "end": "{}"}
    save_checkpoint(first.run_folder / "checkpoints", {"ema": weights}, meta, generation=2)
    export_model(load_trained(Home.at(folder / "home"), None), folder / "adapters", ExportOptions(adapter=True))
    return folder


def prepared(
    place: Path, model: Path, records: list[dict[str, str]], *, home: Path | None, **changes: Any
) -> tuple[Manifest, BlobStore, str]:
    """The run, its blobs and its notes."""
    fields: dict[str, Any] = {
        "data": [str(write_records(place / "rows.jsonl", records))],
        "overrides": SETTINGS,
    } | changes
    asked = request(place, model=str(model), keep_skills=True, **fields)
    data, store = run_data(asked), BlobStore(place / "blobs")
    with few_prompts():
        return (
            make_run(asked, store, data=data, home=None if home is None else Home.at(home)),
            store,
            "\n".join(data.notes),
        )


def test_a_continued_model_keeps_its_earlier_task_and_only_this_machine_has_those_examples(folder: Path) -> None:
    second = begun(folder, folder / "adapters", rows("Narwhal", "abc"), keep_skills=True)
    assert second.run_folder
    manifest, store = second.manifest, blobs_of(second.run_folder)
    rehearsal = read_rehearsal(manifest, store)
    assert rehearsal
    texts = [second.tokenizer.decode(without_mask(tokens).tolist()) for tokens in rehearsal.earlier]
    assert len(texts) >= 50
    assert all("Quokka" in text for text in texts)

    def earlier_loss(num_steps: int, **settings: Any) -> float:
        model = backend_of(trained_for(manifest, store, num_steps=num_steps, **settings)).model
        with torch.no_grad():
            return float(model.loss(as_sequences(rehearsal.earlier, 81)))

    before, plain, kept = earlier_loss(0), earlier_loss(20, data__rehearsal=None), earlier_loss(20)
    assert kept - before < (plain - before) / 5

    assert ControlFile(second.run_folder, manifest).read().withholds_data(manifest)
    for adapter in (False, True):
        export_model(second, export := folder / f"second-{adapter}", ExportOptions(adapter=adapter))
        content = b"".join(path.read_bytes() for path in export.rglob("*") if path.is_file())
        assert b"Quokka" not in content
        assert not any(tokens.tobytes() in content for tokens in rehearsal.earlier)


def test_a_prompt_that_gets_a_new_answer_is_not_rehearsed(folder: Path, tmp_path: Path) -> None:
    records = rows("Quokka", "abc")
    manifest, store, notes = prepared(tmp_path, folder / "adapters", records, home=folder / "home")
    rehearsal = read_rehearsal(manifest, store)
    assert rehearsal
    assert (rehearsal.earlier, manifest.data.has_possible_secrets) == ([], False)
    assert "earlier task" not in notes


def test_another_home_warns_that_it_cannot_keep_the_earlier_task(folder: Path, tmp_path: Path) -> None:
    manifest, _, notes = prepared(tmp_path, folder / "adapters", rows("Narwhal", "abc"), home=tmp_path / "home")
    assert "warning: The model may forget an earlier task, because its earlier run" in notes
    assert not manifest.data.has_possible_secrets


def test_sequences_grow_for_longer_earlier_examples(folder: Path, tmp_path: Path) -> None:
    records = rows("".join(random.Random(0).choices("QZ", k=150)), "xyz", range(30))
    data = [str(write_records(tmp_path / "long.jsonl", records))]
    settings = {"inner.sequence_tokens": 192}
    first = started(
        tmp_path, model=str(folder / "base"), rank=2, data=data, settings=settings, memorize=True, heldout_tokens=0
    )
    export_model(first, tmp_path / "adapters", ExportOptions(adapter=True))
    manifest, _, notes = prepared(
        tmp_path, tmp_path / "adapters", rows("Narwhal", "abc"), home=tmp_path / "home", overrides={}
    )
    assert manifest.sequence_tokens > 150
    assert "the run also has 30 examples of run tiny" in notes
    assert "--share-secrets" in notes


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"from_scratch": True}, "random weights has no skills to keep"),
        ({"overrides": SETTINGS | {"pipeline.stages": 2}}, "does not work with stages"),
        ({"overrides": {"inner.sequence_tokens": 32}}, "too short for the conversations of --keep-skills; add --set"),
    ],
)
def test_what_is_not_supported_is_refused(folder: Path, tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        prepared(tmp_path, folder / "base", rows("Narwhal", "abc"), home=None, **changes)


def test_a_model_without_a_chat_template_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="needs a chat model"):
        prepared(tmp_path, publish(tmp_path / "base", "qwen3"), rows("Narwhal", "abc"), home=None, overrides={})


def test_no_rehearsed_prompt_measures_forgetting() -> None:
    assert not {*GENERAL_PROMPTS} & {*GENERAL_QUESTIONS}
