"""Events reach listeners and the log file, and all event names in the project exist."""

import ast
import json
import logging
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.events import EventLog, LogToEvents, NodeEvent
from tests import ROOT
from tests.events import Recorded, event_names, recording


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_events_reach_listeners_and_disk(tmp_path: Path) -> None:
    events, recorded = recording()
    events.write_to(tmp_path / "events.jsonl")
    events.info("rollback", "Back to round 3", round=3)
    assert recorded == [NodeEvent(name="rollback", level="info", text="Back to round 3", fields={"round": 3})]
    (line,) = lines(tmp_path / "events.jsonl")
    assert line.pop("t") > 1.7e9
    assert line == {"event": "rollback", "level": "info", "text": "Back to round 3", "round": 3}
    assert NodeEvent.from_json_line(recorded[0].json_line()) == recorded[0]


@pytest.mark.parametrize("line", ["llm-node: an error", "", "3", '{"event": "step"}'])
def test_other_output_of_a_node_is_not_read_as_an_event(line: str) -> None:
    with pytest.raises(ValueError, match=r"Expecting value|not an event"):
        NodeEvent.from_json_line(line)


def test_control_characters_in_text_from_other_peers_are_replaced() -> None:
    events, recorded = recording()
    events.warn("snapshot_refused", "Refused: a\x1b[2Jb\u202ec\nd")
    assert recorded.texts("snapshot_refused") == ["Refused: a·[2Jb·c d"]


@pytest.mark.expects_warning("disk_error")
def test_long_ids_are_cut_to_their_first_digits() -> None:
    events, recorded = recording()
    events.note_disk(Path(f"/home/x/runs/{'ab' * 32}/events.jsonl"), "full")
    assert recorded[0].text.startswith("Cannot write /home/x/runs/abababababab…/events.jsonl: full")


# ---- the log file


@pytest.mark.expects_warning("disk_error")
def test_a_log_file_that_cannot_be_written_is_reported_once(tmp_path: Path) -> None:
    folder = tmp_path / "run"  # missing at first, so that every write fails
    events, recorded = recording()
    events.write_to(folder / "events.jsonl")
    for number in range(3):
        events.detail("step", step=number)
    assert recorded.names() == ["step", "disk_error", "step", "step"]
    assert recorded[1].level == "warning"
    assert recorded[1].fields == {"path": str(folder / "events.jsonl"), "reason": "No such file or directory"}
    folder.mkdir()
    events.detail("step", step=3)
    events.detail("step", step=4)
    assert recorded.names()[4:] == ["step", "disk_recovered", "step"]
    assert [line["event"] for line in lines(folder / "events.jsonl")] == ["step", "disk_recovered", "step"]


def test_a_full_log_file_replaces_the_one_before_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.events.MAX_LOG_BYTES", 200)
    events = EventLog()
    events.write_to(tmp_path / "events.jsonl")
    for number in range(100):
        events.detail("step", step=number)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["events.jsonl", "events.old"]
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 600
    assert lines(tmp_path / "events.jsonl")[-1]["step"] == 99


# ---- Python's logging


def test_log_records_become_events_in_one_line() -> None:
    events, recorded = recording()
    logger = logging.Logger("some.library")
    logger.addHandler(LogToEvents(events))
    logger.info("only warnings and errors become events")
    logger.warning("two\nlines from %s", "afar", extra={"peer": "x"})
    try:
        raise ValueError("a\nbug")
    except ValueError:
        logger.exception("it failed")
    assert recorded.fields("log") == [
        {"source": "some.library", "message": "two lines from afar peer=x", "is_error": False},
        {"source": "some.library", "message": "it failed ValueError: a bug", "is_error": True},
    ]


@pytest.mark.parametrize(
    ("source", "level", "shown"),
    [
        ("protocol.discovery.directory", logging.WARNING, ""),
        ("node.peer.peer", logging.WARNING, "it"),
        ("x", logging.ERROR, "it"),
    ],
)
def test_logged_errors_are_shown_but_no_warnings_about_other_peers(source: str, level: int, shown: str) -> None:
    events, recorded = recording()
    LogToEvents(events).handle(logging.makeLogRecord({"name": source, "levelno": level, "msg": "it"}))
    assert [(event.level, event.text) for event in recorded] == [("warning", shown)]


# ---- names


@pytest.fixture(scope="module")
def code() -> list[tuple[str, ast.AST]]:
    """The calls, comparisons, `match` statements and assignments of all code that can read events, with their places."""
    paths = [path for folder in ("node", "bootstrap", "llm_node", "tests") for path in (ROOT / folder).rglob("*.py")]
    texts = {path.relative_to(ROOT): path.read_text() for path in paths if path.name != Path(__file__).name}
    return [
        (f"{path}:{part.lineno}", part)
        for path, text in texts.items()
        if re.search(r"event|\.wait_for\(|\.until\(", text)
        for part in ast.walk(ast.parse(text))
        if isinstance(part, ast.Call | ast.Compare | ast.Match | ast.Assign)
    ]


def is_event_name(part: ast.AST) -> bool:
    """Whether this is `event.name` or `...["event"]`."""
    match part:
        case ast.Attribute(ast.Name("event"), "name") | ast.Subscript(slice=ast.Constant("event")):
            return True
    return False


def names_read_by(part: ast.AST) -> Iterator[str]:
    """The event names that a chunk of code waits for or compares with."""
    match part:
        case ast.Compare(left, _, [right]) if is_event_name(left):
            yield from strings(right)
        case ast.Match(subject, cases) if is_event_name(subject):
            yield from strings(*(case.pattern for case in cases))
        case ast.Assign([ast.Name(constant)], value) if constant.endswith("_EVENTS"):
            yield from strings(value)
        case ast.Call(ast.Attribute(attr="warn"), _, keywords):
            yield from strings(*(keyword.value for keyword in keywords if keyword.arg == "until"))
        case ast.Call(ast.Attribute(attr="wait_for"), [first, *_], keywords):
            if all(keyword.arg != "limit_s" for keyword in keywords):  # that method takes a description instead
                yield from strings(first)
        case ast.Call(ast.Attribute(attr="events" | "until"), [*_, last]):
            yield from strings(last)


def strings(*parts: ast.AST) -> Iterator[str]:
    """The strings among `parts`, and those in their collections and patterns."""
    for part in parts:
        match part:
            case ast.Constant(str(text)) | ast.MatchValue(ast.Constant(str(text))):
                yield text
            case ast.Tuple(items) | ast.List(items) | ast.Set(items):
                yield from strings(*items)
            case ast.MatchOr(patterns):
                yield from strings(*patterns)


@pytest.mark.slow
def test_every_event_that_code_waits_for_is_reported_somewhere(code: list[tuple[str, ast.AST]]) -> None:
    """This includes what ends a lasting warning, and the slow tests and benchmarks, which seldom run."""
    read = [(place, name) for place, part in code for name in names_read_by(part)]
    assert {"swarm_reachable", "serving", "reach"} <= {name for _, name in read}
    assert [(place, name) for place, name in read if name not in event_names()] == []


@pytest.mark.slow
def test_no_field_hides_a_key_that_every_line_of_json_has(code: list[tuple[str, ast.AST]]) -> None:
    for place, part in code:
        match part:
            case ast.Call(ast.Attribute(attr="detail" | "info" | "warn"), _, keywords):
                assert not {keyword.arg for keyword in keywords} & {"t", "event", "level", "text"}, place


def test_a_test_cannot_ask_for_an_event_that_does_not_exist() -> None:
    with pytest.raises(AssertionError, match="no event is called"):
        Recorded().named("chekpoint_failed")
