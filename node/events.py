"""Everything that a node reports. No other part of a running node prints.

An event has a name and fields for programs, and a text for people. It is written where the thing happens:

    events.info("rollback", f"The organiser has rolled the run back to round {round}", round=round)

The terminal, `events.jsonl`, `--events` and the tests all receive the same events.
"""

import contextlib
import json
import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Self

from protocol.helpers.safe_text import no_command, printable
from protocol.helpers.state_files import report_damage, set_aside
from protocol.identity import PeerId
from protocol.run.records import PeerRecord

Level = Literal["detail", "info", "warning"]

MAX_LOG_BYTES = 16 << 20
PROGRESS_INTERVAL_S = 30.0
"""Output that is not a terminal gets a line of progress this often."""

_HASH = re.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")
"""Run and blob ids. Only their first digits are shown."""
_SHOWN_LOGGERS = ("llm_node.", "bootstrap.", "node.", "model.", "kernels.")
"""Warnings of other loggers are mostly about other peers, and the owner can do nothing about them."""
_RECORD_FIELDS = vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "taskName"}


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEvent:
    """Something that a node reports."""

    name: str
    level: Level
    text: str
    """One printable line, whatever other peers have put into it. Empty if only programs need the event."""
    fields: dict[str, Any] = field(default_factory=dict)
    """Plain JSON values. None of them may be called t, event, level or text."""
    until: Sequence[str] = ()
    """The names of the events that end this warning, if it is a lasting one."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", printable(_HASH.sub(r"\1…", " ".join(self.text.split()))))

    def ends(self, warning: Self) -> bool:
        """Whether this event ends a lasting warning. If that is about a file, both must have the same field `path`."""
        return self.name in warning.until and self.fields.get("path") == warning.fields.get("path")

    def json_line(self) -> str:
        """The event as a line of JSON. "t" is the Unix time in seconds."""
        head = {"t": round(time.time(), 3), "event": self.name, "level": self.level, "text": self.text}
        return json.dumps(head | self.fields) + "\n"

    @classmethod
    def from_json_line(cls, line: str) -> Self:
        """Read a line of `json_line`. Raises ValueError for any other line."""
        match json.loads(line):
            case {"t": _, "event": str(name), "level": level, "text": str(text), **fields}:
                return cls(name=name, level=level, text=text, fields={str(key): fields[key] for key in fields})
        raise ValueError("the line is not an event")


Listener = Callable[[NodeEvent], None]


class EventLog:
    """Passes events to listeners and, after `write_to`, appends them to a file."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._listeners: list[Listener] = []
        self._unwritable: set[Path] = set()

    def listen(self, listener: Listener) -> None:
        """Call `listener` for every event from now on."""
        self._listeners.append(listener)

    def with_fields(self, **fields: object) -> EventLog:
        """A log that adds these fields to its events, and passes them on to this one."""
        log = EventLog()
        log.listen(lambda event: self._emit(replace(event, fields=fields | event.fields)))
        return log

    def write_to(self, path: Path) -> None:
        """From now on, append events to the file `path`. At 16 MiB it is renamed and replaces the file with the suffix
        `.old`."""
        self._path = path
        with contextlib.suppress(OSError):
            if path.is_file() and (not (content := path.read_bytes()).endswith(b"\n") or b"\0" in content):
                set_aside(path)
                report_damage(path, "a new log begins")

    def detail(self, name: str, text: str = "", /, **fields: object) -> None:
        """Report routine work. The live view leaves it out, and without a text only programs see it."""
        self._emit(NodeEvent(name=name, level="detail", text=text, fields=fields))

    def info(self, name: str, text: str, /, **fields: object) -> None:
        """Report something that the owner wants to know."""
        self._emit(NodeEvent(name=name, level="info", text=text, fields=fields))

    def warn(self, name: str, text: str, /, *, until: Sequence[str] = (), **fields: object) -> None:
        """Report a problem. With `until`, the live view keeps showing it until an event with one of these names."""
        self._emit(NodeEvent(name=name, level="warning", text=text, fields=fields, until=until))

    def weights_progress(self, doing: str, fraction: float) -> None:
        """Report how far a download or conversion of weights is. The live view shows a bar until `fraction` is 1."""
        self.detail("weights_progress", doing=doing, fraction=fraction)

    def note_disk(self, path: Path, problem: OSError | str | None) -> None:
        """Report once that a file can no longer be written, and once that it can be written again.

        Args:
            problem: why the last attempt to write the file failed; None if it succeeded.
        """
        if problem is None and path in self._unwritable:
            self._unwritable.discard(path)  # another thread may have been first
            self.info("disk_recovered", f"{path} can be written again", path=str(path))
        elif problem is not None and path not in self._unwritable:
            self._unwritable.add(path)
            reason = problem if isinstance(problem, str) else problem.strerror or type(problem).__name__
            text = f"Cannot write {path}: {reason}; check free space and permissions. Training goes on"
            self.warn("disk_error", text, until=["disk_recovered"], path=str(path), reason=reason)

    def _emit(self, event: NodeEvent) -> None:
        """A full disk raises no error, because training can continue without a log."""
        for listener in self._listeners:
            listener(event)
        if self._path is None:
            return
        try:
            if self._path.exists() and self._path.stat().st_size > MAX_LOG_BYTES:
                self._path.replace(self._path.with_suffix(".old"))
            with self._path.open("a") as file:
                file.write(event.json_line())
        except OSError as error:
            self.note_disk(self._path, error)
        else:
            self.note_disk(self._path, None)


class LogToEvents(logging.Handler):
    """Turns the warnings and errors of Python's `logging` into events, because printing them would disturb the live view."""

    def __init__(self, events: EventLog) -> None:
        super().__init__(logging.WARNING)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        """Called by `logging`, from any thread."""
        message = describe_record(record)
        is_error = record.levelno >= logging.ERROR
        is_shown = is_error or record.name.startswith(_SHOWN_LOGGERS)
        self._events.warn("log", message if is_shown else "", source=record.name, message=message, is_error=is_error)


def describe_record(record: logging.LogRecord) -> str:
    """A log record in one line: its message, then its extra fields, then the error it carries."""
    extra = [f"{key}={value}" for key, value in vars(record).items() if key not in _RECORD_FIELDS]
    raised = record.exc_info[1] if record.exc_info else None
    error = [] if raised is None else [f"{type(raised).__name__}: {raised}"]
    return " ".join(" ".join([record.getMessage(), *extra, *error]).split())


# ---- words that several messages share


def peer_name(peer: str, records: Mapping[PeerId, PeerRecord]) -> str:
    """The printable name in a peer's record. The end of its id replaces a missing name, and is added to one that another
    machine has too. All ids begin alike. A stage peer is named after its machine."""
    machine = record.machine if (record := records.get(PeerId(peer))) else PeerId(peer)
    names = {record.machine: " ".join(no_command(printable(record.name)).split()) for record in records.values()}
    if not (name := names.pop(machine, "")):
        return f"peer …{machine[-8:]}"
    return f"{name} (…{machine[-8:]})" if name in names.values() else name
