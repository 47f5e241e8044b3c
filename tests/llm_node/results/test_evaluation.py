"""`llm-node evaluate`."""

import itertools
import json
import math
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from llm_node.cli.whole_run.run_result import result_lines
from llm_node.results.chat import Chat
from llm_node.results.evaluation import compare
from llm_node.results.trained_model import Sampling, load_trained
from model.architectures.layers.precision import Precision
from model.architectures.streaming import frozen_matrices
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home
from tests.llm_node.cli.runner import done, refused
from tests.llm_node.results.exports import answer_of, checked
from tests.model.data.packed import as_shard, conversations, loss_of_each_alone
from tests.model.hardware.fake_gpus import FakeGpu, plug_in, refuse_tensors
from tests.model.shapes import our_decoder
from tests.node.homes import left_home
from tests.node.learners.learners import learner_of
from tests.node.runs import Run, write_conversations
from tests.protocol.full_disk import largest_file

TASK = """
task: zebra
dataset_path: json
dataset_kwargs: {data_files: {test: "FOLDER/questions.jsonl"}, cache_dir: "FOLDER/cache"}
test_split: test
output_type: multiple_choice
doc_to_text: "### User:\\n{{question}}\\n\\n### Assistant:\\n"
doc_to_choice: ["z", "Fine."]
doc_to_target: 1
target_delimiter: ""
metric_list: [{metric: acc}]
"""
GENERATION_TASK = """
task: answers
dataset_path: json
dataset_kwargs: {data_files: {test: "FOLDER/questions.jsonl"}, cache_dir: "FOLDER/cache"}
test_split: test
output_type: generate_until
doc_to_text: "Zebra c"
doc_to_target: "Fine."
generation_kwargs: {until: ["<|endoftext|>"], max_gen_toks: 9}
metric_list: [{metric: exact_match}]
"""


def evaluate(home: Home, *arguments: str) -> Any:
    return json.loads(done("evaluate", f"--home={home.root}", "--json", *arguments))


def test_both_losses_are_those_that_a_peer_measures(tmp_path: Path, run: Run, learner: FullModelLearner) -> None:
    signed, store = run
    loss = evaluate(left_home(tmp_path / "home", run, learner, num_checkpoints=9))["heldout"]["loss"]
    assert loss["start"] == pytest.approx(learner_of(signed.manifest, store).evaluate(), abs=1e-5)
    assert loss["trained"] == pytest.approx(learner.evaluate(learner.flat.views(learner.state.replica.base)), abs=1e-5)
    assert loss["trained"] != pytest.approx(loss["start"], abs=1e-4)


@pytest.mark.slow
def test_conversations_have_the_loss_of_each_alone(chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    chats = conversations(20, 14, 12, 9, 8, 7, 5)
    (found,) = compare(trained, trained, {"chats": as_shard(chats)})
    assert found.trained.mean == pytest.approx(
        loss_of_each_alone(our_decoder(trained.model).logits, chats).item(), abs=1e-5
    )


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("command", [("evaluate",), ("generate", "--max-tokens=5"), ("chat", "Hello")])
@pytest.mark.expects_warning("too little free memory, so the CPU")
def test_commands_try_the_gpu_and_fall_back_to_the_cpu(
    chat_home: Home, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    plug_in(monkeypatch, FakeGpu())
    attempts = refuse_tensors(monkeypatch)
    expected = done(*command, f"--home={chat_home.root}", "--device=cpu")
    assert not attempts
    assert done(*command, f"--home={chat_home.root}") == expected
    assert attempts


@pytest.mark.expects_warning("too little free memory, so the CPU")
def test_the_cpu_continues_a_text_that_the_gpu_has_begun(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "llm_node.results.trained_model.TrainedModel.end_ids", frozenset()
    )  # the text must not end early
    expected = [*load_trained(chat_home, None).sample("Hello", Sampling(max_tokens=6))]
    plug_in(monkeypatch, FakeGpu())
    refuse_tensors(monkeypatch)
    monkeypatch.setattr("node.computing.device_choice.place", lambda *_, **__: None)
    trained = load_trained(chat_home, None, device="auto")
    passes = itertools.count()

    def fail_in_the_third_pass(*_: object) -> None:
        if next(passes) == 2:
            raise RuntimeError("CUDA out of memory")

    trained.model.register_forward_hook(fail_in_the_third_pass)
    assert [*trained.sample("Hello", Sampling(max_tokens=6))] == expected
    assert next(passes) > 3


def test_other_data_is_measured_on_its_answers_in_bits_per_byte(chat_home: Home, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps([{"instruction": "Add", "input": "1 2", "output": "drei ü"}]))
    (result,) = evaluate(chat_home, f"--data={tmp_path / 'a.json'}")["data"]
    assert result["tokens"] == len(load_trained(chat_home, None).tokenizer.encode("drei ü")) + 1
    bits = result["loss"]["trained"] * result["tokens"] / math.log(2)
    assert result["bits_per_byte"]["trained"] == pytest.approx(bits / 7)


def write_answers(path: Path, answers: list[str]) -> Path:
    path.write_text("".join(json.dumps({"question": "Zebra c", "answer": answer}) + "\n" for answer in answers))
    return path


@pytest.mark.slow
def test_a_sorted_file_is_sampled_as_a_whole(chat_home: Home, tmp_path: Path) -> None:
    options = f"--data={write_answers(tmp_path / 'a.jsonl', ['Fine.'] * 500 + ['No'] * 500)}", "--max-tokens=1500"
    (result,) = evaluate(chat_home, *options)["data"]
    assert 0.3 < result["exact_match"]["right"] / result["exact_match"]["asked"] < 0.7
    assert result["loss"]["trained"] > 1.0
    shown = done("evaluate", f"--home={chat_home.root}", *options)
    assert f"a random sample of {result['documents']['used']} of its 1,000 records" in shown


def test_a_skipped_record_is_not_blamed_on_sampling(chat_home: Home, tmp_path: Path) -> None:
    data = write_answers(tmp_path / "a.jsonl", ["Fine.", "No", ""])
    documents = evaluate(chat_home, f"--data={data}")["data"][0]["documents"]
    assert documents["used"] < documents["read"]
    assert "--max-tokens" not in done("evaluate", f"--home={chat_home.root}", f"--data={data}")


def test_only_the_beginning_of_a_large_download_is_sampled(
    chat_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("model.data.reading.sources.Source.is_remote", True)
    monkeypatch.setattr("llm_node.results.evaluation.MAX_DOWNLOAD_BYTES", 10 * len("Zebra cFine."))
    (result,) = evaluate(chat_home, f"--data={write_answers(tmp_path / 'a.jsonl', ['Fine.'] * 50)}")["data"]
    assert result["documents"] == {"used": 10, "read": 10, "read_all": False, "is_sample": False}


@pytest.mark.slow
def test_answers_of_any_length_are_scored_and_wrong_ones_are_shown(chat_home: Home, tmp_path: Path) -> None:
    data = write_answers(tmp_path / "a.jsonl", ["Fine.", "Fine.", "Fine", "?" * 26])
    shown = done("evaluate", f"--home={chat_home.root}", f"--data={data}")
    assert "Exact match (held-out): 100 %" in shown
    assert "Exact match (a.jsonl): 50 % (2/4); 95 % confidence interval: 15 to 85 %" in shown
    assert "prompt  Zebra c\n  correct Fine\n  after   Fine.\n" in shown


@pytest.mark.slow
def test_a_model_that_always_gives_the_commonest_answer_is_called_that(chat_home: Home, tmp_path: Path) -> None:
    data = write_answers(tmp_path / "a.jsonl", ["Fine."] * 9 + ["Fraud"])
    shown = done("evaluate", f"--home={chat_home.root}", f"--data={data}")
    assert "warning: The model is no better than always giving the commonest answer, Fine., which scores 90 %" in shown
    assert "class recall precision Fraud 0 % (0/1) – Fine. 100 % (9/9) 90 % (9/10)" in " ".join(shown.split())
    entry = evaluate(chat_home, f"--data={data}")["data"][0]["exact_match"]
    assert (entry["baseline"]["is_beaten"], entry["classes"]["Fraud"]["recall"]["right"]) == (False, 0)


def test_a_missing_score_has_its_reason(chat_home: Home, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("Plain text.")
    (result,) = evaluate(chat_home, f"--data={tmp_path / 'a.txt'}")["data"]
    assert (result["exact_match"], result["not_scored"]) == (None, ["the data has no conversations"])


@pytest.mark.slow
def test_predictions_are_written_and_replace_only_earlier_ones(chat_home: Home, tmp_path: Path) -> None:
    data = write_answers(tmp_path / "a.jsonl", ["Fine.", "Grüße"])
    command = "evaluate", f"--home={chat_home.root}", f"--data={data}"
    for _ in range(2):
        done(*command, f"--predictions={tmp_path / 'out.jsonl'}")
    rows = [
        row for row in map(json.loads, (tmp_path / "out.jsonl").read_bytes().splitlines()) if row["data"] == "a.jsonl"
    ]
    assert sorted((row["prompt"], row["expected"], row["prediction"], row["is_correct"]) for row in rows) == [
        ("Zebra c", "Fine.", "Fine.", True),
        ("Zebra c", "Grüße", "Fine.", False),
    ]
    before = data.read_bytes()
    assert "has no earlier predictions" in refused(*command, f"--predictions={data}")
    assert data.read_bytes() == before
    assert "cannot write" in refused(*command, f"--predictions={tmp_path / 'missing' / 'out.jsonl'}")


@pytest.mark.parametrize("limit_s", [math.inf, 0.0])
def test_train_counts_only_the_answers_that_end_in_time(
    chat_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit_s: float
) -> None:
    monkeypatch.setattr("llm_node.results.final_answers.TRAINED_S", limit_s)
    trained = load_trained(chat_home, None)
    assert trained.run_folder
    lines = result_lines(checked(trained, tmp_path), trained.run_folder)
    (line,) = (line for line in lines if "(held-out): " in line)
    assert line.startswith("Exact match (held-out): 100 %" if limit_s else "Not scored (held-out): ")


def test_the_table_shows_that_the_model_has_learnt(chat_home: Home) -> None:
    name, _, start, now, *_ = (
        done("evaluate", f"--home={chat_home.root}").partition("\n\nExact")[0].splitlines()[-1].split()
    )
    assert name == "held-out"
    assert float(now) < 0.5 < 5 < float(start)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of lm-eval and its many dependencies
def test_tasks_run_on_both_models(chat_home: Home, tmp_path: Path) -> None:
    (tmp_path / "questions.jsonl").write_text('{"question": "Again"}\n' * 3)
    (tmp_path / "task.yaml").write_text(TASK.replace("FOLDER", str(tmp_path)))
    (tmp_path / "answers.yaml").write_text(GENERATION_TASK.replace("FOLDER", str(tmp_path)))
    result, answers = evaluate(chat_home, f"--tasks={tmp_path / 'task.yaml'},{tmp_path / 'answers.yaml'}")["tasks"]
    assert (answers["trained"], answers["chat_template"], result["chat_template"]) == (1.0, True, False)
    assert (result["task"], result["metric"], result["start"], result["trained"]) == ("zebra", "acc", 0.0, 1.0)


def test_a_missing_harness_is_named_with_its_extra(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "lm_eval", None)
    assert "needs the package lm-eval; install it with: " in refused(
        "evaluate", f"--home={chat_home.root}", "--tasks=piqa"
    )


def test_tasks_are_refused_if_the_whole_model_does_not_fit(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llm_node.results.tasks.HarnessTasks", lambda names, limit: object())
    monkeypatch.setattr("llm_node.results.tasks.free_memory_bytes", lambda: 1000)
    assert "--tasks loads the whole model" in refused(
        "evaluate", f"--home={chat_home.root}", "--tasks=piqa", "--device=cpu"
    )


def test_a_disk_without_room_for_the_random_initial_weights_is_reported(chat_home: Home) -> None:
    with largest_file(1000):
        assert "GB of initial weights" in refused("evaluate", f"--home={chat_home.root}")


def test_a_cpu_that_is_fast_in_bf16_generates_in_it(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.computing.device_choice.MIN_PARAMETERS_FOR_TRIAL", 0)
    monkeypatch.setattr("node.computing.device_choice.inference_precision", lambda _: Precision(torch.bfloat16))
    trained = load_trained(chat_home, None)
    for matrix in frozen_matrices(trained.model):
        matrix.data = matrix.data.bfloat16()
    assert trained.generator().run(lambda _: torch.is_autocast_enabled("cpu"), num_tokens=1)
    with closing(Chat(trained, Sampling(max_tokens=8))) as chat:
        assert answer_of(chat, "Zebra c") == "Fine."


@pytest.mark.slow
def test_too_few_tokens_to_reach_an_answer_are_refused(chat_home: Home, tmp_path: Path) -> None:
    data = write_conversations(tmp_path / "chats.jsonl", num=3)
    assert "raise --max-tokens" in refused("evaluate", f"--home={chat_home.root}", f"--data={data}", "--max-tokens=16")


@pytest.mark.slow
def test_the_scores_and_the_failures_of_the_harness_are_shown(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    results = [{"results": {"quiz": {"acc,none": score, "acc_stderr,none": "N/A"}}} for score in (0.25, 0.75)]
    harness = Mock(simple_evaluate=Mock(side_effect=[*results, ConnectionError("offline")]))
    harness.TaskManager.return_value.all_tasks = ["quiz"]
    harness.TaskManager.return_value.load.return_value = {"tasks": {"quiz": Mock(OUTPUT_TYPE="generate_until")}}
    for name in ("lm_eval", "lm_eval.tasks"):
        monkeypatch.setitem(sys.modules, name, harness)
    monkeypatch.setattr("llm_node.results.tasks.require_package", Mock())
    command = "evaluate", f"--home={chat_home.root}"
    assert "there is no task 'quit'" in refused(*command, "--tasks=quit")
    assert "quiz acc 0.250 0.750 – With the model's chat template: quiz" in " ".join(
        done(*command, "--tasks=quiz").split()
    )
    assert "offline); check the task" in refused(*command, "--tasks=quiz")
