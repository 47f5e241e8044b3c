"""A conversation that fits the model's context is trained and scored, or the length that it needs is named."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from bootstrap.creation.new_run import Drafts, make_run
from bootstrap.creation.source_reader import SourceReader
from llm_node.cli.whole_run import memory_advice
from llm_node.results.asking import question_prompt
from llm_node.results.evaluation import encode_sample, sample_documents, with_room_for
from model.data.local_data import read_local_data
from model.data.reading.options import DEFAULT_READING
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source
from model.data.sequence_length import length_limit
from node.peer.options import PeerOptions
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from tests.bootstrap.creation.prepared import Prepared, pairs, prepare, write_records
from tests.bootstrap.creation.requests import request
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import publish

pytestmark = pytest.mark.slow
CONTEXT_TOKENS = 8192


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(publish(tmp_path_factory.mktemp("base"), "qwen2", max_position_embeddings=CONTEXT_TOKENS))


def rows(*sizes: int) -> list[dict[str, Any]]:
    """Conversations with a few more tokens than these."""
    return [{"prompt": "~" * size + f"{number}", "completion": "Long."} for number, size in enumerate(sizes)]


def run_on(folder: Path, base: str, records: list[dict[str, Any]], **settings: int) -> Prepared:
    overrides = {f"inner.{name}": value for name, value in settings.items()}
    return prepare(folder, write_records(folder / "a.jsonl", records), model=base, overrides=overrides)


def test_all_conversations_within_the_context_are_trained(tmp_path: Path, base: str) -> None:
    made = run_on(tmp_path, base, rows(*[1500, 5500] * 20, 9000))
    assert 5500 < made.manifest.sequence_tokens < 5600
    assert (made.trained + made.heldout + made.private).count("Long.") == 40
    assert "skipped 1 record (a.jsonl line 41): prompt and answer are longer than the model's context" in made.report
    assert f"Sequence length: {made.manifest.sequence_tokens:,} tokens, so that the longest" in made.report


def test_the_length_grows_for_a_conversation_that_the_survey_has_missed(
    tmp_path: Path, base: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = str(write_records(tmp_path / "a.jsonl", [*pairs(120), *rows(5500)]))
    wanted = request(tmp_path, data=[data], model=base, overrides={}, heldout_tokens=0)
    expected = make_run(wanted, BlobStore(tmp_path / "first"))
    monkeypatch.setattr(SourceReader, "longest_tokens", lambda *_: 0)
    checked: list[Drafts] = []
    assert make_run(wanted, BlobStore(tmp_path / "second"), check_draft=checked.append) == expected
    assert [drafts({}).sequence_tokens > 5500 for drafts in checked] == [False, True]


def test_with_a_given_length_the_report_names_one_that_suffices(tmp_path: Path, base: str) -> None:
    records = [*pairs(30), *rows(300, 5500)]
    needed = run_on(tmp_path, base, records).manifest.sequence_tokens
    assert f"need a length of {needed:,} tokens" in run_on(tmp_path, base, records, sequence_tokens=64).report


def test_a_site_trains_what_its_memory_allows_and_names_the_needed_length(tmp_path: Path, base: str) -> None:
    manifest = run_on(tmp_path, base, pairs(30)).manifest
    tokenizer_json = BlobStore(tmp_path / "blobs").read(manifest.tokenizer_blob)
    path = write_records(tmp_path / "mine.jsonl", rows(1500, 5500))
    whole, limited = (
        read_local_data(path, manifest, tokenizer_json, reading=DEFAULT_READING, limit=limit)
        for limit in (length_limit(manifest), length_limit(manifest, affordable_tokens=2048))
    )
    assert (len(whole.documents), len(limited.documents)) == (2, 1)
    assert f"more memory; The answers that are too long for a sequence need a length of {whole.sequence_tokens:,}" in (
        limited.summary
    )


def test_train_names_the_length_that_needs_too_much_memory(
    tmp_path: Path, base: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def problem(draft: Manifest, **_: object) -> UserError | None:
        return UserError("too little memory") if draft.sequence_tokens > 2000 else None

    monkeypatch.setattr(memory_advice, "memory_problem", problem)
    data = str(write_records(tmp_path / "a.jsonl", rows(1500, 5500)))
    wanted = request(tmp_path, data=[data], model=base, overrides={"inner.lora_rank": 4})
    with pytest.raises(UserError, match=r"sequences of 5,5\d\d tokens\. .* --set inner.sequence_tokens=13\d\d"):
        make_run(
            wanted,
            BlobStore(tmp_path / "blobs"),
            check_draft=lambda drafts: memory_advice.check_memory(drafts, options=PeerOptions()),
        )


def test_a_file_is_scored_with_the_rows_that_training_would_get(tmp_path: Path, base: str) -> None:
    data = str(write_records(tmp_path / "a.jsonl", pairs(60)))
    trained = started(tmp_path, model=base, data=[data], heldout_tokens=0, settings={"inner.sequence_tokens": 64})
    records = [
        *rows(5500),
        {"prompt": "Price?", "completion": {"value": "10", "currency": "euros"}},
        {"prompt": "Topic?", "completion": f"repair{trained.tokenizer.end_of_turn}"},
    ]
    source = Source(str(write_records(tmp_path / "test.jsonl", records)))
    documents = sample_documents(trained, source, ReadReport(), reading=DEFAULT_READING, num_chars=10**6)
    sample = encode_sample(trained, documents, ReadReport())
    answers = {question.answer for question in sample.questions}
    assert answers == {"Long.", '{"value": "10", "currency": "euros"}', "repair"}
    with closing(trained.prompter()) as prompter:
        assert all(question_prompt(with_room_for(trained, sample), prompter, asked) for asked in sample.questions)
