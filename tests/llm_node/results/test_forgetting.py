"""`train` and `evaluate` report the general questions that a fine-tuned model no longer answers."""

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from llm_node.cli.reports.answers import forgetting_lines
from llm_node.cli.whole_run.train import result_lines
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.forgetting import GENERAL_QUESTIONS, ask_general_questions
from llm_node.results.trained_model import Sampling, TrainedModel, load_trained
from node.runtime.home import Home
from tests.llm_node.cli.runner import done
from tests.llm_node.results.exports import started, with_template

Knowing = Callable[[Collection[int], Collection[int]], None]


@pytest.fixture(scope="module")
def folder(chat_home: Home, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a home whose run has begun with a tiny chat model."""
    folder = tmp_path_factory.mktemp("forgetting")
    export_model(load_trained(chat_home, None), folder / "base", ExportOptions())
    started(folder, model=str(folder / "base"), rank=2)
    return folder


@pytest.fixture
def trained(folder: Path) -> TrainedModel:
    return load_trained(Home.at(folder / "home"), None)


@pytest.fixture
def knowing(monkeypatch: pytest.MonkeyPatch) -> Knowing:
    """Sets the numbers of the questions that the initial and the trained model answer correctly."""

    def set_answers(before: Collection[int], after: Collection[int]) -> None:
        def answer(model: TrainedModel, tokens: Sequence[int], sampling: Sampling) -> Iterator[str]:
            prompt = model.tokenizer.decode(tokens)
            for number, (question, word) in enumerate(GENERAL_QUESTIONS.items()):
                if question in prompt:
                    is_known = number in (after if model.round else before)
                    yield from ("It is ", word.title(), ".") if is_known else ("card_expired\x1b",)

        monkeypatch.setattr(TrainedModel, "answer", answer)
        monkeypatch.setattr("llm_node.results.forgetting.MIN_PARAMETERS", 0)

    return set_answers


def test_both_commands_show_a_lost_answer_and_the_remedy(folder: Path, trained: TrainedModel, knowing: Knowing) -> None:
    knowing(range(1, 8), [1])
    assert trained.run_folder
    home = f"--home={folder / 'home'}"
    for shown in ("\n".join(result_lines(trained, trained.run_folder)), done("evaluate", home)):
        assert "General questions: 1 of 10 right\n" in shown
        assert "prompt  Who wrote Hamlet?\n  before  It is Shakespeare …\n  after   card_expired" in shown
        assert "Use it only for that task, and the initial model for everything else." in shown
        assert "\x1b" not in shown
    entry = json.loads(done("evaluate", home, "--json"))["general_questions"]
    assert (entry["asked"], entry["right"], entry["has_forgotten"]) == (10, 1, True)
    assert entry["examples"][0]["question"] == "Who wrote Hamlet?"


@pytest.mark.parametrize(
    ("before", "after", "line", "is_warned"),
    [
        (range(7), range(3, 8), "5 of 10 right", False),
        (range(6), range(4), "4 of 10 right; the initial model was hardly better", False),
        (range(7), range(4), "4 of 10 right", True),
        (range(7, 10), (), "0 of 10 right", True),
    ],
)
def test_only_a_large_loss_gives_a_warning(
    trained: TrainedModel, knowing: Knowing, before: Collection[int], after: Collection[int], line: str, is_warned: bool
) -> None:
    knowing(before, after)
    lines = forgetting_lines(ask_general_questions(replace(trained, round=0), trained))
    assert lines[0] == f"General questions: {line}"
    assert lines[-1].startswith("warning:") == is_warned


def test_a_tiny_model_is_not_asked(trained: TrainedModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(TrainedModel, "answer")
    assert ask_general_questions(trained, trained) is None


def test_a_new_model_and_one_for_plain_text_have_nothing_to_forget(
    chat_home: Home, trained: TrainedModel, knowing: Knowing
) -> None:
    knowing(range(10), range(10))
    assert ask_general_questions(trained, trained)
    for model in (load_trained(chat_home, None), with_template(trained, "")):
        assert ask_general_questions(model, model) is None
