"""The texts that a checkpoint writes."""

import shutil
from pathlib import Path

import pytest

from bootstrap.checkpoints import sample_texts
from bootstrap.checkpoints.sample_texts import CODE_PROMPTS, QUESTIONS, write_samples
from model.architectures.transformer import trained_parameters
from model.data.chat_template import simple_template
from model.data.tokenizer import END_OF_TEXT
from model.formats.weights import encode_weights
from model.training.initial_model import initial_model
from node.status.document import Sample
from protocol.blobs.store import BlobStore
from protocol.run.records import SnapshotRef
from tests.node.peer.test_published_models import run_from
from tests.node.runs import Run, changed, tiny_run


def samples_of(run: Run, folder: Path) -> list[Sample]:
    """The samples of the initial weights."""
    manifest = run[0].manifest
    store = BlobStore(shutil.copytree(run[1].root, folder / "copy", dirs_exist_ok=True))
    stages = [initial_model(manifest, stage, store) for stage in range(manifest.pipeline.stages)]
    roots = [store.put(encode_weights(trained_parameters(stage))) for stage in stages]
    return write_samples(manifest, store, [SnapshotRef(round=0, root=root) for root in roots])


def test_the_prompts_are_common_first_words_in_the_language_of_the_data(tmp_path: Path) -> None:
    (tmp_path / "text").mkdir()
    for number in range(200):
        (tmp_path / "text" / f"{number}.txt").write_text(
            f"Der Bär {number}. Der Hund {number**2}. Über {number**3}.\n" * 9
        )
    samples = samples_of(tiny_run(tmp_path, data=tmp_path / "text", model__vocab_size=270), tmp_path)
    assert [each.prompt for each in samples] == ["Der", "Über", ""]


def test_a_split_model_writes_the_same_as_the_whole_one(tmp_path: Path) -> None:
    run = changed(tiny_run(tmp_path, model__num_layers=2), data__kind="stdlib")
    whole = samples_of(run, tmp_path)
    assert tuple(each.prompt for each in whole) == CODE_PROMPTS
    assert any(each.text for each in whole)
    assert samples_of(changed(run, pipeline__stages=2), tmp_path) == whole


@pytest.mark.slow
def test_new_adapters_write_the_same_as_the_model_under_them(tmp_path: Path) -> None:
    run = run_from(tmp_path)
    with_adapters = samples_of(changed(run, inner__lora_rank=2), tmp_path)
    # The frozen weights are rounded to 16 bits, which may change later tokens.
    assert [each.text[:3] for each in with_adapters] == [each.text[:3] for each in samples_of(run, tmp_path)]
    assert any(each.text for each in with_adapters)


def test_a_chat_model_is_asked_through_its_template(run: Run, tmp_path: Path) -> None:
    template = simple_template(begin_of_text="", end_of_text=END_OF_TEXT)
    samples = samples_of(changed(run, tokenizer__chat_template=template), tmp_path)
    assert tuple(each.prompt for each in samples) == QUESTIONS
    assert not any("Assistant" in each.text for each in samples)
    assert samples_of(changed(run, tokenizer__chat_template="{{ raise_exception('no') }}"), tmp_path) == []


def test_a_slow_model_writes_less_and_a_large_one_nothing(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = samples_of(run, tmp_path)[0].text
    monkeypatch.setattr(sample_texts, "PROMPT_S", 0.0)
    assert len(samples_of(run, tmp_path)[0].text) < len(full) / 4
    monkeypatch.setattr(sample_texts, "free_memory_bytes", lambda: 1000)
    assert samples_of(run, tmp_path) == []
