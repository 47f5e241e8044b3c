"""`train` and `evaluate` report the general questions that a fine-tuned model no longer answers."""

import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from llm_node.cli.reports.answers import forgetting_lines
from llm_node.cli.whole_run.run_result import result_lines
from llm_node.cli.whole_run.train import LocalRun
from llm_node.results import forgetting
from llm_node.results.asking import ask
from llm_node.results.evaluation import starting_model
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.final_answers import final_answers
from llm_node.results.forgetting import GENERAL_QUESTIONS, GeneralQuiz, ask_general_questions
from llm_node.results.objective_loss import mean_loss
from llm_node.results.trained_model import TrainedModel, load_trained
from model.data.questions import HeldoutQuestion
from node.storage.home import Home
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from tests.llm_node.cli.runner import done
from tests.llm_node.results.exports import checked, started, with_template

pytestmark = pytest.mark.slow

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
        def answer(model: TrainedModel, prompt: str) -> str:
            known = [
                question
                for number, question in enumerate(GENERAL_QUESTIONS)
                if number in (after if model.round else before)
            ]
            right = (f"It is {GENERAL_QUESTIONS[question].title()} …" for question in known if question in prompt)
            return next(right, "card_expired\x1b" if model.round else "I think …")

        def answer_all(model: TrainedModel, prompts: Sequence[list[int]], *_: object, **__: object) -> list[str]:
            return [answer(model, model.tokenizer.decode(prompt)) for prompt in prompts]

        monkeypatch.setattr(TrainedModel, "answer_all", answer_all)
        monkeypatch.setattr("llm_node.results.forgetting.MIN_PARAMETERS", 0)

    return set_answers


def test_both_commands_show_a_lost_answer_and_the_remedy(folder: Path, trained: TrainedModel, knowing: Knowing) -> None:
    knowing(range(1, 8), [1])
    assert trained.run_folder
    home = f"--home={folder / 'home'}"
    for shown in (
        "\n".join(result_lines(checked(trained, folder / "out"), trained.run_folder)),
        done("evaluate", home),
    ):
        assert "General questions: 1/10 correct\n" in shown
        assert "prompt  Who wrote Hamlet?\n  before  It is Shakespeare …\n  after   card_expired" in shown
        assert "Use it only for that task, or train again with --keep-skills." in shown
        assert "\x1b" not in shown
    entry = json.loads(done("evaluate", home, "--json"))["general_questions"]
    assert (entry["asked"], entry["right"], entry["has_forgotten"]) == (10, 1, True)
    assert entry["examples"][0]["question"] == "Who wrote Hamlet?"


@pytest.mark.parametrize(
    ("before", "after", "line", "is_warned"),
    [
        (range(7), range(3, 8), "5/10 correct", False),
        (range(6), range(4), "4/10 correct; the initial model was hardly better", False),
        (range(7), range(4), "4/10 correct", True),
        (range(7, 10), (), "0/10 correct", True),
    ],
)
def test_only_a_large_loss_gives_a_warning(
    trained: TrainedModel, knowing: Knowing, before: Collection[int], after: Collection[int], line: str, is_warned: bool
) -> None:
    knowing(before, after)
    lines = forgetting_lines(ask_general_questions(replace(trained, round=0), trained))
    assert lines[0] == f"General questions: {line}"
    assert lines[-1].startswith("warning:") == ("train again with --keep-skills" in lines[-1]) == is_warned


def test_a_run_that_has_kept_skills_is_not_told_to_do_so(trained: TrainedModel, knowing: Knowing) -> None:
    knowing(range(10), ())
    data = trained.manifest.data.model_copy(update={"rehearsal": "0" * 64})
    trained = replace(trained, manifest=trained.manifest.model_copy(update={"data": data}))
    warning = forgetting_lines(ask_general_questions(replace(trained, round=0), trained))[-1]
    assert warning.startswith("warning:")
    assert "--keep-skills" not in warning


def test_a_tiny_model_is_not_asked(trained: TrainedModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(TrainedModel, "answer_all")
    assert ask_general_questions(trained, trained) is None


def test_a_new_model_and_one_for_plain_text_have_nothing_to_forget(
    chat_home: Home, trained: TrainedModel, knowing: Knowing
) -> None:
    knowing(range(10), range(10))
    assert ask_general_questions(trained, trained)
    for model in (load_trained(chat_home, None), with_template(trained, "")):
        assert ask_general_questions(model, model) is None


def test_answers_that_run_out_of_time_do_not_count_as_forgotten(
    folder: Path, trained: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llm_node.results.forgetting.MIN_PARAMETERS", 0)
    monkeypatch.setattr("llm_node.results.final_answers.TRAINED_S", 0.0)
    assert trained.run_folder
    assert [*result_lines(checked(trained, folder / "out"), trained.run_folder)][-1].startswith(
        "General questions take too long"
    )


@pytest.mark.parametrize(("initial_loss", "note", "num_losses"), [(20.0, "", 0), (None, "", 1), (20.0, " (a part)", 1)])
def test_train_takes_only_the_initial_loss_from_its_peer(
    trained: TrainedModel,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    initial_loss: float | None,
    note: str,
    num_losses: int,
) -> None:
    monkeypatch.setattr("llm_node.cli.whole_run.run_result.mean_loss", counted := Mock(wraps=mean_loss))
    check = replace(checked(trained, tmp_path), loss=10.0, limit_note=note)
    assert trained.run_folder
    line = next(result_lines(check, trained.run_folder, initial_loss=initial_loss))
    assert line.endswith(f" before, 10.000 after{note}")
    assert counted.call_count == num_losses
    assert ("20.000 before" in line) == (num_losses == 0)


def test_the_adapters_answer_only_for_an_export_that_is_equal_to_them(trained: TrainedModel, tmp_path: Path) -> None:
    check = checked(trained, tmp_path / "exact")
    assert check.answering.model is trained.model
    assert check.answering.tokenizer is check.exported.tokenizer is not trained.tokenizer
    for other in (replace(check, loss=check.loss + 0.001), checked(trained, tmp_path / "rounded", dtype="float16")):
        assert other.answering is other.exported


def test_each_model_writes_its_final_answers_in_one_batch(
    trained: TrainedModel, knowing: Knowing, monkeypatch: pytest.MonkeyPatch
) -> None:
    knowing(range(10), [1])
    monkeypatch.setattr("llm_node.results.exact_match.QUICK_S", 0.0)
    questions = [
        HeldoutQuestion([{"role": "user", "content": f"Is it {number}?"}], None, "", "Yes.") for number in range(30)
    ]
    monkeypatch.setattr("llm_node.results.final_answers.heldout_questions", lambda *_: questions)
    with patch.object(TrainedModel, "answer_all", autospec=True, side_effect=TrainedModel.answer_all) as answer_all:
        answers = final_answers(replace(trained, round=0), trained)
    assert [len(call.args[1]) for call in answer_all.call_args_list] == [3 + 10 + 24, 3 + 9]
    assert answers.score.accuracy == (0, 24)
    assert answers.score.skipped == {"the time is limited; `llm-node evaluate` scores all": 6}


def test_ctrl_c_skips_the_questions_and_keeps_the_export(
    trained: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainedModel, "answer_all", Mock(side_effect=KeyboardInterrupt))
    shown: list[str] = []
    run = Mock(_folder=trained.run_folder, load_final=lambda device: trained, say=lambda *lines: shown.extend(lines))
    LocalRun.export(run, tmp_path / "model", device="cpu", summary=None)
    assert (tmp_path / "model" / "model.safetensors").exists()
    assert any(line.startswith("The model is in ") for line in shown)
    assert shown[-1].startswith("Skipped")


def test_the_loss_of_the_export_needs_no_initial_model(
    folder: Path, trained: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llm_node.cli.whole_run.run_result.starting_model", Mock(side_effect=UserError("no memory")))
    assert trained.run_folder
    loss, doubt, warning = result_lines(checked(trained, folder / "out"), trained.run_folder)
    assert "was not in this home" in doubt  # the base is an export of another home
    assert loss.startswith("Held-out loss of the export: ")
    assert "no memory" in warning


@pytest.mark.parametrize(("before", "warning"), [([0], "may have forgotten"), ([0, 2, 3], "has forgotten")])
def test_the_result_is_kept_if_only_the_initial_model_runs_out_of_time(
    trained: TrainedModel, knowing: Knowing, monkeypatch: pytest.MonkeyPatch, before: list[int], warning: str
) -> None:
    knowing(before, [1])
    monkeypatch.setattr("llm_node.results.final_answers.START_S", 0.0)
    lines = forgetting_lines(final_answers(replace(trained, round=0), trained).general)
    assert lines[0] == "General questions: 1/10 correct"
    assert warning in lines[-1]


def test_an_answer_is_cut_off_as_soon_as_it_is_correct(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forgetting, "GENERAL_QUESTIONS", {"Zebra c": "fine", "Again": "never"})
    monkeypatch.setattr(forgetting, "MIN_PARAMETERS", 0)
    model = load_trained(chat_home, None)
    monkeypatch.setattr(type(model.manifest), "is_fine_tuning", True)
    with closing(model.prompter()) as prompter:
        queries = GeneralQuiz(model, prompter).for_trained
        ask(model, prompter, queries)
    assert [query.answer for query in queries] == ["Fine …", "Fine."]


def test_the_comparison_needs_the_pretrained_weights(trained: TrainedModel, store: BlobStore) -> None:
    with pytest.raises(UserError, match="lacks the weights that the run started from"):
        starting_model(trained, store)


def test_train_warns_of_an_export_whose_low_loss_has_risen(trained: TrainedModel, tmp_path: Path) -> None:
    assert trained.run_folder
    lines = result_lines(replace(checked(trained, tmp_path), loss=0.067), trained.run_folder, initial_loss=0.002)
    assert "0.002 before, 0.067 after" in next(lines)
    assert re.match(r"warning: The run has made the model worse.* It was exported anyway", next(lines))


def test_train_says_that_the_model_has_diverged(trained: TrainedModel, tmp_path: Path) -> None:
    assert trained.run_folder
    lines = result_lines(checked(replace(trained, has_diverged=True), tmp_path), trained.run_folder)
    assert any(line.startswith("warning: Training has diverged.") for line in lines)
