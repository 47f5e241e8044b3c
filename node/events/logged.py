"""Turns the warnings of Python's `logging` into events, because printing them would disturb the live view."""

import logging
from dataclasses import dataclass

from node.events.event import NodeEvent
from node.events.log import EventLog

_SHOWN_LOGGERS = ("llm_node.", "bootstrap.", "node.", "model.", "kernels.")
"""Warnings of other loggers are mostly about other peers, and the owner can do nothing about them."""
_RECORD_FIELDS = vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "taskName"}


@dataclass(frozen=True, kw_only=True)
class Logged(NodeEvent):
    """A warning or error of the logger called `source`."""

    NAME = "log"
    LEVEL = "warning"

    level: str
    source: str
    text: str

    def sentence(self) -> str:
        is_shown = self.level in ("error", "critical") or self.source.startswith(_SHOWN_LOGGERS)
        return self.text if is_shown else ""


class LogToEvents(logging.Handler):
    """Turns the messages of `logging` into `Logged` events."""

    def __init__(self, events: EventLog) -> None:
        super().__init__(logging.WARNING)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        """Called by `logging`, from any thread."""
        self._events.emit(Logged(level=record.levelname.lower(), source=record.name, text=describe_record(record)))


def describe_record(record: logging.LogRecord) -> str:
    """A log record in one line: its message, then its extra fields, then the error it carries."""
    extra = [f"{key}={value}" for key, value in vars(record).items() if key not in _RECORD_FIELDS]
    raised = record.exc_info[1] if record.exc_info else None
    error = [] if raised is None else [f"{type(raised).__name__}: {raised}"]
    return " ".join(" ".join([record.getMessage(), *extra, *error]).split())
