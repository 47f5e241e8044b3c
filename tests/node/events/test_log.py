"""Events reach listeners and the log file, log records become events, and events become sentences."""

import ast
import functools
import json
import logging
from pathlib import Path
from typing import Any

import pytest

import node
from node.events.log import ENDED_BY, EventLog, LogToEvents, count, describe, duration, size
from protocol.directory import ExchangeNote
from tests.node.virtual_swarm import recording
from tests.protocol.samples import identity

SILENT = {"step", "checkpoint_saved", "log", "serving", "summary"}
"""Events without a sentence: only programs need them, or the console shows them in another way."""

VALUES: dict[str, Any] = {
    "agreed": True,
    "addresses": ["/ip4/192.0.2.1/tcp/4001/p2p/x"],
    "complete": True,
    "donors": 3,
    "fallback": True,
    "iteration_s": 6.04,
    "loss": 3.25,
    "outcome": "averaged",
    "partner": identity(1).peer_id,
    "peers": 3,
    "seconds": 12.5,
    "tokens": 1_234_567,
    "tokens_per_s": 12_345.6,
    "training": 2,
    "val_loss": 3.5,
}
"""Sample values of the fields that are not text."""


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_events_reach_listeners_and_disk(tmp_path: Path) -> None:
    log, events = recording()
    log.write_to(tmp_path / "events.jsonl")
    log.emit("step", round=3, loss=1.5)
    assert events == [("step", {"round": 3, "loss": 1.5})]
    (line,) = lines(tmp_path / "events.jsonl")
    assert {key: line[key] for key in ("event", "round", "loss")} == {"event": "step", "round": 3, "loss": 1.5}
    assert line["t"] > 1.7e9


def test_a_log_file_that_cannot_be_written_is_reported_once(tmp_path: Path) -> None:
    folder = tmp_path / "run"  # missing at first, so that every write fails
    log, events = recording()
    log.write_to(folder / "events.jsonl")
    for number in range(3):
        log.emit("step", number=number)
    assert [event for event, _ in events] == ["step", "disk_error", "step", "step"]
    assert events[1][1] == {"path": str(folder / "events.jsonl"), "reason": "No such file or directory"}
    folder.mkdir()
    log.emit("step", number=3)
    log.emit("step", number=4)
    assert [event for event, _ in events[4:]] == ["step", "disk_recovered", "step"]
    assert [line["event"] for line in lines(folder / "events.jsonl")] == ["step", "disk_recovered", "step"]


def test_a_full_log_file_replaces_the_one_before_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.events.log.MAX_LOG_BYTES", 200)
    log = EventLog()
    log.write_to(tmp_path / "events.jsonl")
    for number in range(100):
        log.emit("step", number=number)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["events.jsonl", "events.old"]
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 600
    assert lines(tmp_path / "events.jsonl")[-1]["number"] == 99


def test_log_records_become_events_in_one_line() -> None:
    log, events = recording()
    logger = logging.Logger("some.library")
    logger.addHandler(LogToEvents(log))
    logger.info("only warnings and errors become events")
    logger.warning("two\nlines from %s", "afar", extra={"peer": "x"})
    try:
        raise ValueError("a\nbug")
    except ValueError:
        logger.exception("it failed")
    assert events == [
        ("log", {"level": "warning", "source": "some.library", "text": "two lines from afar peer=x"}),
        ("log", {"level": "error", "source": "some.library", "text": "it failed ValueError: a bug"}),
    ]


# ---- events in words ----


@functools.cache
def emitted() -> dict[str, set[str]]:
    """The names of all events and of their fields, found by searching the node's source for calls of `emit`."""
    found: dict[str, set[str]] = {}
    for path in Path(node.__path__[0]).rglob("*.py"):
        for call in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.func.attr == "emit":
                names = (
                    [arg.value for arg in ast.walk(call.args[0]) if isinstance(arg, ast.Constant)] if call.args else []
                )
                for name in names:
                    found.setdefault(str(name), set()).update(k.arg for k in call.keywords if k.arg is not None)
    return found


def fields_for(event: str, names: set[str]) -> dict[str, Any]:
    if event == "exchange":
        names = set(ExchangeNote.model_fields)
    if event == "swarm":
        names = {"peers", "training", "round", "val_loss", "tokens_per_s"}
    return {name: VALUES.get(name, f"the {name}") for name in names}


def test_every_event_has_a_sentence_unless_it_is_listed_as_silent() -> None:
    for event, names in emitted().items():
        message = describe(event, fields_for(event, names) | {"level": "warning"})
        assert (message is None) == (event in SILENT), event
        if message is not None:
            assert message.text, event
            assert "{" not in message.text, event
            assert "\n" not in message.text, event


@pytest.mark.parametrize("outcome", ["averaged", "clipped", "refused", "alone", "timeout", "lost"])
@pytest.mark.parametrize("partner", [None, identity(1).peer_id])
def test_every_outcome_of_an_exchange_has_a_sentence(outcome: str, partner: str | None) -> None:
    message = describe("exchange", {"round": 3, "partner": partner, "outcome": outcome, "seconds": 0.26})
    assert message is not None
    assert message.text.startswith("Round 3: ")


@pytest.mark.parametrize("event", ["checkpoint_failed", "disk_error", "swarm_unreachable", "alone"])
def test_problems_that_the_owner_must_know_are_warnings(event: str) -> None:
    message = describe(event, fields_for(event, emitted()[event]))
    assert message is not None
    assert message.level == "warning"


def test_warnings_and_the_events_that_end_them_exist() -> None:
    names = emitted().keys()
    assert set(ENDED_BY) <= names
    assert set(ENDED_BY.values()) <= names


def test_control_characters_in_text_from_other_peers_are_replaced() -> None:
    message = describe("state_refused", {"round": 1, "reason": "a\x1b[2Jb\u202ec\nd"})
    assert message is not None
    assert message.text == "Refused the downloaded weights of round 1: a·[2Jb·c d"


def test_long_ids_are_cut_to_their_first_digits() -> None:
    message = describe("disk_error", {"path": f"/home/x/runs/{'ab' * 32}/events.jsonl", "reason": "full"})
    assert message is not None
    assert message.text.startswith("Cannot write /home/x/runs/abababababab…/events.jsonl: full")


def test_logged_errors_are_shown_but_no_warnings_about_other_peers() -> None:
    assert describe("log", {"level": "warning", "source": "protocol.directory", "text": "a peer lied"}) is None
    assert describe("log", {"level": "warning", "source": "node.peer.peer", "text": "there is little free memory"})
    message = describe("log", {"level": "error", "source": "x", "text": "p2pd does not come back"})
    assert message is not None
    assert message.level == "warning"


@pytest.mark.parametrize(("agreed", "words"), [(True, "all peers hold the same model"), (False, "no model in common")])
def test_the_message_at_the_end_of_a_run_says_whose_model_this_peer_holds(agreed: bool, words: str) -> None:
    message = describe("finished", {"agreed": agreed, "loss": 3.25})
    assert message is not None
    assert words in message.text
    assert "3.250" in message.text


def test_numbers_are_shortened_and_have_suitable_units() -> None:
    big = {0: "0", 9999: "9,999", 9999.6: "10.0k", 12_345: "12.3k", 999_499: "999k", 999_600: "1.00M", 3.2e15: "3,200T"}
    sizes = {0: "0 B", 999: "999 B", 999.7: "1.00 kB", 1000: "1.00 kB", 123_456_789: "123 MB"}
    durations = {-1: "0 s", 0.4: "0 s", 119: "119 s", 120: "2 min", 7199: "120 min", 7200: "2 h", 172_800: "2 days"}
    for written, expected in ((count, big), (size, sizes), (duration, durations)):
        assert {number: written(number) for number in expected} == expected
