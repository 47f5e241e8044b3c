"""A run with a template that has a thinking mode: its default, the prompts of the checks, and what they show."""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from llm_node.cli.app import app
from llm_node.results.evaluation import heldout_questions
from llm_node.results.exact_match import score_answers
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.loader_check import as_loaded
from llm_node.results.trained_model import TrainedModel
from model.data.chat_template import QUESTION
from model.data.questions import MAX_QUESTIONS_BYTES, HeldoutQuestion, join_questions, read_questions
from model.data.reasoning import default_thinking
from node.storage.home import blobs_of
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.families.publishing import publish_chat_model
from tests.families.table import FAMILIES
from tests.llm_node.results.exports import started

pytestmark = pytest.mark.slow


def chats(num: int, *, reasoning: str = "") -> list[dict[str, Any]]:
    answer = {"role": "assistant", "content": "Yes.", "reasoning_content": reasoning}
    return [{"messages": [{"role": "user", "content": f"Is it {number}?"}, answer]} for number in range(num)]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Qwen3, which thinks by default."""
    return str(publish_chat_model(tmp_path_factory.mktemp("base"), FAMILIES["qwen3"], texts=["Is it? Yes."]))


def run_on(folder: Path, base: str, *, reasoning: str) -> TrainedModel:
    data = write_records(folder / "chats.jsonl", chats(60, reasoning=reasoning))
    return started(folder, model=base, data=[str(data)], heldout_tokens=0, settings={"inner.sequence_tokens": 64})


@pytest.fixture(scope="module")
def thinking(tmp_path_factory: pytest.TempPathFactory, base: str) -> TrainedModel:
    return run_on(tmp_path_factory.mktemp("run"), base, reasoning="Let me see.")


def reply_with(monkeypatch: pytest.MonkeyPatch, trained: TrainedModel, text: str) -> None:
    """Let the model write this text after each prompt, and then end its turn."""
    reply = [*trained.tokenizer.encode(text), trained.tokenizer.end_of_turn_id]

    def write(model: object, tokens: Sequence[int], max_tokens: int, *_: object, **__: object) -> Iterator[int]:
        return iter(reply[:max_tokens])

    monkeypatch.setattr("model.generate._continue", write)
    monkeypatch.setattr("model.generate._Texts.write_packed", lambda batch, model: batch.write_one_by_one(model))


def test_without_reasoning_in_the_data_the_default_prompt_has_none(base: str, tmp_path: Path) -> None:
    import gguf
    from transformers import AutoTokenizer

    trained = run_on(tmp_path, base, reasoning="")
    export_model(trained, tmp_path / "out", ExportOptions())
    theirs: Any = AutoTokenizer.from_pretrained(tmp_path / "out")
    default, on = (
        theirs.apply_chat_template([QUESTION], add_generation_prompt=True, tokenize=False, **options)
        for options in ({}, {"enable_thinking": True})
    )
    assert default == on + "<think>\n\n</think>\n\n"
    export_model(trained, tmp_path / "gguf", ExportOptions(format="gguf"))
    fixed = gguf.GGUFReader(tmp_path / "gguf" / "model.gguf").fields["tokenizer.chat_template"].contents()
    as_in_llama_cpp = {"chat_template": fixed, "enable_thinking": True}
    assert (
        theirs.apply_chat_template([QUESTION], add_generation_prompt=True, tokenize=False, **as_in_llama_cpp) == default
    )


def test_thinking_stays_on_for_data_with_reasoning_and_for_unknown_sites(
    thinking: TrainedModel, base: str, tmp_path: Path
) -> None:
    assert default_thinking(thinking.manifest.tokenizer.chat_template)
    public = write_records(tmp_path / "public.jsonl", chats(60))
    sites = prepare(tmp_path, "local", heldout=str(public), model=base, overrides={})
    assert default_thinking(sites.manifest.tokenizer.chat_template)


def test_only_the_answer_is_compared_however_long_the_reasoning_is(
    thinking: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert thinking.run_folder
    questions = heldout_questions(thinking, blobs_of(thinking.run_folder))
    reply_with(monkeypatch, thinking, f"<think>\n{'Other words. ' * 9}\n</think>\n\nYes.")
    assert score_answers(thinking, questions).accuracy.num_correct == len(questions) > 0
    reply_with(monkeypatch, thinking, "<think>\nYes.\n</think>\n\nNo.")
    score = score_answers(thinking, questions)
    assert (score.accuracy.num_correct, score.wrong[0].reasoning, score.wrong[0].answer) == (0, "Yes.", "No.")


def test_a_long_answer_is_written_to_its_end_unless_it_is_wrong(
    thinking: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llm_node.results.exact_match._WRONG_CHARS", 8)
    text = "Is it? Yes. Is it? Yes."
    reply_with(monkeypatch, thinking, text)
    questions = [HeldoutQuestion([QUESTION], None, "", answer) for answer in (text, "No. " * 5)]
    score = score_answers(thinking, questions)
    assert score.accuracy == (1, 2)
    assert score.wrong[0].answer.endswith(" …")
    assert score_answers(thinking, questions, writes_all=True).wrong[0].answer == text


def test_a_question_is_not_asked_if_it_is_far_longer_than_the_run_needs(thinking: TrainedModel) -> None:
    shape = thinking.manifest.model.model_copy(update={"max_sequence_tokens": 1 << 20})
    trained = replace(thinking, manifest=thinking.manifest.model_copy(update={"optional_model": shape}))
    question = HeldoutQuestion([{"role": "user", "content": "Is it? " * 4096}], None, "", "Yes.")
    score = score_answers(trained, [question])
    assert not score.predictions
    assert score.skipped == {"the prompt is too long, or the chat template refuses it": 1}


def test_chat_prints_the_reasoning_apart(thinking: TrainedModel, monkeypatch: pytest.MonkeyPatch) -> None:
    assert thinking.run_folder
    reply_with(monkeypatch, thinking, "<think>\nIt is.\n</think>\n\nYes.")
    command = ["chat", "Is it?", f"--home={thinking.run_folder.parents[1]}"]
    result = CliRunner().invoke(app, command)
    assert (result.stderr, result.stdout) == ("Reasoning: It is.\n\n", "Yes.\n")
    assert "raise --max-tokens" in CliRunner().invoke(app, [*command, "--max-tokens=4"]).stderr


def test_an_export_is_prompted_with_its_own_template(thinking: TrainedModel, tmp_path: Path) -> None:
    export_model(thinking, tmp_path, ExportOptions())
    (tmp_path / "chat_template.jinja").write_text("Is {{ messages[0].content }}")
    exported, _ = as_loaded(thinking, tmp_path)
    with closing(exported.prompter()) as prompter:
        assert exported.tokenizer.decode(prompter.prompt([QUESTION])) == f"Is {QUESTION['content']}"


def test_data_for_evaluate_may_be_longer_than_a_training_sequence(thinking: TrainedModel, tmp_path: Path) -> None:
    assert thinking.run_folder
    data = write_records(tmp_path / "long.jsonl", [{"prompt": "Is it? " * 100, "completion": "Yes."}])
    result = CliRunner().invoke(
        app, ["evaluate", "--json", f"--data={data}", f"--home={thinking.run_folder.parents[1]}"]
    )
    (measured,) = json.loads(result.stdout)["data"]
    assert measured["exact_match"]["asked"] == 1
    assert measured["tokens"] > 0


def test_the_stored_questions_are_the_public_held_out_conversations(tmp_path: Path) -> None:
    made = prepare(tmp_path, write_records(tmp_path / "pairs.jsonl", pairs(600)), heldout_tokens=1000)
    assert made.private
    stored = (tmp_path / "blobs" / str(made.manifest.data.questions)).read_bytes()
    questions = read_questions(stored)
    assert len(questions) == made.heldout.count("### User")
    assert all(
        f"{question.messages[0]['content']}\n\n### Assistant:\n{question.answer}" in made.heldout
        for question in questions
    )


def test_questions_of_another_form_or_beyond_the_size_limit_are_left_out() -> None:
    good = json.dumps({"messages": chats(1)[0]["messages"], "tools": None}).encode()
    bad = [
        b"[" * 100_000,
        b"\xff",
        good.replace(b'"Yes."', b"1"),
        good.replace(b'""', b"[]"),
        b'{"messages": [], "tools": null}',
    ]
    assert [question.answer for question in read_questions(b"\n".join([*bad, good]))] == ["Yes."]
    assert join_questions([b"x" * (MAX_QUESTIONS_BYTES + 1), good]) == good
