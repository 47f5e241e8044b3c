"""`llm-node evaluate --compare`."""

import json
import shutil
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from bootstrap.creation.run_length import RunLength
from llm_node.results.evaluation import TextLoss
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.run_comparison import PairedResults, RunResult
from llm_node.results.scores import AnswerScore, Prediction
from llm_node.results.trained_model import load_trained
from llm_node.results.training_settings import training_settings
from model.data.questions import HeldoutQuestion
from model.data.reading.options import ReadOptions
from model.evaluate import LossSum
from node.storage.home import Home
from tests.bootstrap.creation.prepared import write_records
from tests.llm_node.cli.runner import done, refused
from tests.llm_node.results.exports import started
from tests.node.runs import write_conversations


@pytest.fixture(scope="module")
def folder(chat_home: Home, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a home with three runs from a model that answers "Fine.". Only `other` holds out other data."""
    folder = tmp_path_factory.mktemp("compared")
    export_model(load_trained(chat_home, None), folder / "base", ExportOptions())
    data = [str(write_conversations(folder / "chats.jsonl", num=60))]
    started(folder, name="good", model=str(folder / "base"), rank=2, data=data)
    started(folder / "bad", name="bad", model=str(folder / "base"), rank=4, data=data, noise=1.0)
    started(folder / "other", name="other", model=str(folder / "base"), rank=2)
    for name in ("bad", "other"):
        shutil.copytree(folder / name / "home" / "runs", folder / "home" / "runs", dirs_exist_ok=True)
    return folder


@pytest.mark.slow
def test_two_runs_are_compared_on_the_same_questions(folder: Path, tmp_path: Path) -> None:
    data = tmp_path / "test.jsonl"
    data.write_text(
        "".join(json.dumps({"question": f"Zebra {letter}", "answer": "Fine."}) + "\n" for letter in "abcdefgh")
    )
    command = "evaluate", f"--home={folder / 'home'}", f"--data={data}"
    document = json.loads(done(*command, "--run=bad", "--compare=good", "--json", f"--predictions={tmp_path / 'out'}"))
    heldout, test = document["data"]
    assert (heldout["name"], test["only_right"], test["p_value"]) == ("held-out", [0, 8], 2 / 2**8)
    (alone,) = json.loads(done(*command, "--run=good", "--json"))["data"]
    assert test["results"][1]["loss"] == pytest.approx(alone["loss"]["trained"])
    rows = map(json.loads, (tmp_path / "out").read_text().splitlines())
    assert {row["run"] for row in rows if row["is_correct"]} == {document["runs"][1]["id"]}
    shown = " ".join(done(*command, "--run=bad", "--compare=good").split())
    assert "exact match 0 % (0/8) 100 % (8/8)" in shown
    assert f"So good {document['runs'][1]['id'][:8]} is more accurate (p = 0.008)" in shown
    assert "rank 4" in shown
    assert "optimizer" not in shown


@pytest.mark.slow
def test_an_export_has_the_scores_of_its_run_which_runs_then_shows(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llm_node.results.forgetting.MIN_PARAMETERS", 0)
    monkeypatch.setattr("llm_node.results.forgetting.is_correct", lambda question, answer: "Fine" in answer)
    monkeypatch.chdir(tmp_path)
    home = f"--home={folder / 'home'}"
    export_model(load_trained(Home.at(folder / "home"), "good"), tmp_path / "merged", ExportOptions())
    (tmp_path / "bad").mkdir()  # the run of this name comes first
    command = "evaluate", home, "--run=good", "--compare=merged", "--compare=bad"
    document = json.loads(done(*command, "--json"))
    run, merged, bad = document["data"][0]["results"]
    assert merged["loss"] == pytest.approx(run["loss"], abs=1e-5)
    assert merged["exact_match"] == run["exact_match"] != bad["exact_match"]
    general = [model["general_questions"] for model in document["runs"]]
    assert general[0] == general[1]
    assert general[1]["right"] > general[2]["right"]
    shown = " ".join(done(*command).split())
    assert f"({general[2]['right']}/{general[2]['asked']})" in shown.partition("general questions")[2]
    assert "scores of merged are too good if" in shown
    (listed,) = [entry for entry in json.loads(done("runs", home, "--json"))["runs"] if entry["name"] == "good"]
    scores = {score.pop("data"): score for score in listed["scores"]}
    right, asked = run["exact_match"]["right"], run["exact_match"]["asked"]
    assert scores["held-out"] == {"place": "", "round": 1, "loss": run["loss"], "right": right, "asked": asked}
    assert scores["general questions"].items() >= general[0].items()
    assert f"% correct ({right}/{asked}), loss {run['loss']:.3f} after round 1" in done("runs", home)


@pytest.mark.slow
def test_another_model_gets_the_held_out_text_of_a_run_in_its_sequences(folder: Path, tmp_path: Path) -> None:
    export_model(load_trained(Home.at(folder / "home"), "other"), tmp_path, ExportOptions())
    command = "evaluate", f"--home={folder / 'home'}", f"--model={tmp_path}", "--compare=other", "--json"
    merged, run = json.loads(done(*command))["data"][0]["results"]
    assert merged["loss"] == pytest.approx(run["loss"], abs=1e-5)


@pytest.mark.slow
def test_each_run_reads_the_data_by_its_own_rules(folder: Path, tmp_path: Path) -> None:
    features = {"answer": {"names": ["Wrong.", "Fine."], "_type": "ClassLabel"}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    table = pyarrow.table({"question": ["Zebra a"], "answer": [1]}, metadata=metadata)
    pyarrow.parquet.write_table(table, data := tmp_path / "test.parquet")
    started(tmp_path, name="old", model=str(folder / "base"), rank=2, reading=ReadOptions(version=1))
    shutil.copytree(folder / "home" / "runs", tmp_path / "home" / "runs", dirs_exist_ok=True)
    models = "--run=old", "--compare=good", f"--compare={folder / 'base'}"
    done("evaluate", f"--home={tmp_path / 'home'}", *models, f"--data={data}", f"--predictions={tmp_path / 'out'}")
    assert [json.loads(line)["expected"] for line in (tmp_path / "out").read_text().splitlines()] == ["1", "Fine.", "1"]


@pytest.mark.slow
def test_every_run_after_a_repeated_option_is_compared(folder: Path) -> None:
    command: tuple[str, ...] = "evaluate", f"--home={folder / 'home'}", "--run=bad", "--compare=good"
    assert "do not hold out the same data" in refused(*command, "--compare=other")
    assert "names one model twice" in refused(*command, "--compare=good")
    command += "--compare=other", f"--data={folder / 'chats.jsonl'}", "--max-tokens=100"
    document = json.loads(done(*command, "--json"))
    (data,) = document["data"]
    assert [run["run"] for run in document["runs"]] == ["bad", "good", "other"]
    right = [result["exact_match"]["right"] for result in data["results"]]
    assert [test["only_right"] for test in data["against"]] == [[0, right[1]], [0, right[2]]]
    assert done(*command).count("Answers that only one model gets right") == 2


@pytest.mark.slow
def test_a_held_out_set_that_the_other_run_may_have_trained_on_is_not_used(folder: Path) -> None:
    command = "evaluate", f"--home={folder / 'home'}", "--run=good"
    assert "do not hold out the same data" in refused(*command, "--compare=other")
    assert "name the other one with --run" in refused(*command, "--compare=good")
    document = json.loads(done(*command, "--compare=other", f"--data={folder / 'chats.jsonl'}", "--json"))
    assert [entry["name"] for entry in document["data"]] == ["chats.jsonl"]


@pytest.mark.slow
def test_runs_of_different_lengths_are_compared_on_the_smaller_held_out_set(folder: Path, tmp_path: Path) -> None:
    rows = [{"prompt": f"Item {number}", "completion": "Fine."} for number in range(800)]
    data = [str(write_records(tmp_path / "items.jsonl", rows))]
    sizes = []
    for name, epochs in (("short", 1), ("long", 6)):
        length = RunLength(epochs=epochs)
        run = started(
            tmp_path / name, name=name, model=str(folder / "base"), data=data, heldout_tokens=0, length=length
        )
        sizes.append(run.manifest.data.heldout_tokens)
        shutil.copytree(tmp_path / name / "home" / "runs", tmp_path / "home" / "runs", dirs_exist_ok=True)
    assert sizes[0] < sizes[1]
    command = "evaluate", f"--home={tmp_path / 'home'}", "--json"
    (forward,) = json.loads(done(*command, "--run=short", "--compare=long"))["data"]
    (backward,) = json.loads(done(*command, "--run=long", "--compare=short"))["data"]
    assert forward["results"] == backward["results"][::-1]


@pytest.mark.slow
def test_the_settings_show_other_starting_weights_and_other_data(folder: Path, tmp_path: Path) -> None:
    data = [str(folder / "chats.jsonl")]
    first = started(tmp_path / "first", model=str(folder / "base"), rank=2, data=data, noise=0.05)
    export_model(first, tmp_path / "adapters", ExportOptions(adapter=True))
    export_model(first, tmp_path / "merged", ExportOptions())
    expected = training_settings(first.manifest)
    for model in ("adapters", "merged"):
        second = started(tmp_path / f"from-{model}", model=str(tmp_path / model), rank=2, data=data)
        assert dict(training_settings(second.manifest).items() - expected.items()).keys() == {"starts from"}
    other = training_settings(started(tmp_path / "other", model=str(folder / "base"), rank=2).manifest)
    assert other["starts from"] == expected["starts from"]
    assert other["data"] != expected["data"]


def test_only_questions_that_both_runs_were_asked_count_for_the_difference() -> None:
    def result(answers: str) -> RunResult:
        predictions = [
            Prediction(
                question=HeldoutQuestion([{"role": "user", "content": str(number)}], None, "", "y"), answer=answer
            )
            for number, answer in enumerate(answers)
        ]
        return RunResult(TextLoss(LossSum(1.0, 1), 1), AnswerScore(predictions=predictions))

    pair = PairedResults("data", [result("yyyynnyy"), result("ynnnyn")])
    assert (pair.num_only_correct(1), pair.p_value(1)) == ((3, 1), 0.625)
