"""`llm-node train` prints routine lines and events only with `--verbose`."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from llm_node.cli.reports.data_report import data_lines
from llm_node.cli.running.live import LiveView
from llm_node.cli.running.progress_log import ProgressLog
from llm_node.cli.running.report import Report
from node.events import EventLog
from node.learners.training_started import report_training
from protocol.blobs.store import BlobStore
from protocol.helpers.routine_lines import Routine
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.llm_node.cli.consoles import plain, written


@pytest.mark.parametrize("is_verbose", [False, True])
def test_routine_lines_go_to_the_log(tmp_path: Path, is_verbose: bool) -> None:
    report = Report(console := plain(), is_verbose=is_verbose)
    report.log_to(tmp_path / "events.jsonl")
    report.say(Routine("Starting"))
    report.say(Routine(""), "A private answer")
    assert written(console) == "Starting\n\n" * is_verbose + "A private answer\n"
    assert json.loads((tmp_path / "events.jsonl").read_text())["text"] == "Starting"


@pytest.mark.parametrize("view", [LiveView, ProgressLog])
@pytest.mark.parametrize("is_brief", [False, True])
def test_only_routine_events_are_left_out(view: type[LiveView | ProgressLog], is_brief: bool) -> None:
    events = EventLog()
    events.listen(view(console := plain(), is_brief=is_brief))
    events.info("training", "Training from round 0", has_gpu=False)
    events.info("amended", "From round 5: Rounds last 3 s (automatic pace)")
    events.info("finished", "The run has ended", agreed=True, peers=1)
    assert len(written(console).splitlines()) == (0 if is_brief else 3)
    events.info("amended", "From round 6: The peak learning rate is 0.1")
    events.info("finished", "No model in common", agreed=False, peers=2)
    events.warn("snapshot_refused", "Refused the weights")
    assert len(written(console).splitlines()) == (3 if is_brief else 6)


@pytest.mark.parametrize("view", [LiveView, ProgressLog])
@pytest.mark.parametrize("device", ["cuda:0", "cpu"])
def test_a_machine_with_a_gpu_shows_which_device_trains(
    view: type[LiveView | ProgressLog], device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.learners.training_started.best_device", lambda: "cuda")
    events = EventLog()
    events.listen(view(console := plain(), is_brief=True))
    recipe = Mock(precision="bf16", micro_batch_size=1, uses_triton=False, compiles_layers=False, replays=False)
    recipe.optimizations.names.return_value = []
    report_training(events, Mock(optimizer="adamw", lr=0.1), recipe=recipe, devices=device, round=0)
    assert f"on {device} in bf16" in written(console)


@pytest.mark.parametrize("last_line", ["", "not JSON\n"])
def test_the_counts_of_a_file_are_shown_if_a_part_of_it_is_not_used(tmp_path: Path, last_line: str) -> None:
    chats = [
        {
            "messages": [
                {"role": "user", "content": pair["prompt"]},
                {"role": "assistant", "content": pair["completion"]},
            ]
        }
        for pair in pairs(60)
    ]
    path = write_records(tmp_path / "chats.jsonl", chats)
    path.write_text(path.read_text().rstrip("\n") + "\n" + last_line)
    made = prepare(tmp_path, path)
    report = Report(console := plain(), is_verbose=False)
    report.say(*data_lines(made.manifest, made.data.results, BlobStore(tmp_path / "blobs")), *made.data.notes)
    shown = written(console)
    assert ("Read 60 records" in shown) == ("skipped 1" in shown) == bool(last_line)
    assert "A sample as the model sees it" in shown
    assert "Examples: " in shown
