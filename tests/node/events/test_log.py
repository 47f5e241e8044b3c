"""Events reach listeners and the log file."""

import json
from pathlib import Path
from typing import Any

import pytest

from node.events.log import EventLog
from node.events.rounds import StepDone
from tests.node.virtual_swarm import recording


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_events_reach_listeners_and_disk(tmp_path: Path) -> None:
    log, events = recording()
    log.write_to(tmp_path / "events.jsonl")
    log.emit(StepDone(round=3, step=1, loss=1.5))
    assert events == [("step", {"round": 3, "step": 1, "loss": 1.5})]
    (line,) = lines(tmp_path / "events.jsonl")
    assert {key: line[key] for key in ("event", "round", "loss")} == {"event": "step", "round": 3, "loss": 1.5}
    assert line["t"] > 1.7e9


@pytest.mark.expects_warning("disk_error")
def test_a_log_file_that_cannot_be_written_is_reported_once(tmp_path: Path) -> None:
    folder = tmp_path / "run"  # missing at first, so that every write fails
    log, events = recording()
    log.write_to(folder / "events.jsonl")
    for number in range(3):
        log.emit(StepDone(round=0, step=number, loss=None))
    assert [event for event, _ in events] == ["step", "disk_error", "step", "step"]
    assert events[1][1] == {"path": str(folder / "events.jsonl"), "reason": "No such file or directory"}
    folder.mkdir()
    log.emit(StepDone(round=0, step=3, loss=None))
    log.emit(StepDone(round=0, step=4, loss=None))
    assert [event for event, _ in events[4:]] == ["step", "disk_recovered", "step"]
    assert [line["event"] for line in lines(folder / "events.jsonl")] == ["step", "disk_recovered", "step"]


def test_a_full_log_file_replaces_the_one_before_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.events.log.MAX_LOG_BYTES", 200)
    log = EventLog()
    log.write_to(tmp_path / "events.jsonl")
    for number in range(100):
        log.emit(StepDone(round=0, step=number, loss=None))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["events.jsonl", "events.old"]
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 600
    assert lines(tmp_path / "events.jsonl")[-1]["step"] == 99
