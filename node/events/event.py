"""The base class of all events, and how an event becomes a line of JSON or a sentence."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import ClassVar, Literal

from node.units import loss_text
from protocol.helpers.safe_text import printable
from protocol.identity import PeerId
from protocol.run.records import PeerRecord

Level = Literal["detail", "info", "warning"]
"""`warning` is for problems. The live view leaves out `detail`."""

_HASH = re.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")
"""Run and blob ids. Only their first digits are shown."""


@dataclass(frozen=True, slots=True)
class EventText:
    """One event in words: a printable line and its level."""

    text: str
    level: Level


@dataclass(frozen=True, kw_only=True)
class NodeEvent:
    """Something that a node reports. A subclass sets NAME, declares its fields, and may define `sentence`."""

    NAME: ClassVar[str]
    """The value of "event" in JSON. Other programs rely on it and on the names of the fields."""
    LEVEL: ClassVar[Level] = "info"
    IS_LASTING: ClassVar[bool] = False
    """Whether the live view shows this warning until another event ends it."""
    ENDS: ClassVar[type[NodeEvent] | None] = None
    """The lasting warning that this event ends."""

    @property
    def subject(self) -> str:
        """Distinguishes lasting warnings of the same class, such as those about two files."""
        return ""

    def sentence(self) -> str:
        """The event in words; empty if only programs need it. Use `describe` to show it."""
        return ""

    def describe(self) -> EventText | None:
        """The sentence as one line without control characters; None if there is no sentence."""
        text = " ".join(self.sentence().split())
        return EventText(printable(_HASH.sub(r"\1…", text)), self.LEVEL) if text else None

    def json_line(self) -> str:
        """The event as a line of JSON: {"t": Unix time in seconds, "event": NAME, ...fields}."""
        return json.dumps({"t": round(time.time(), 3), "event": self.NAME, **asdict(self)}) + "\n"


def peer_name(peer: str, records: Mapping[PeerId, PeerRecord]) -> str:
    """The printable name in a peer's record. The end of its id replaces a missing name, and is added to one that another
    peer has too. All ids begin alike."""
    names = {each: " ".join(printable(record.name).split()) for each, record in records.items()}
    if not (name := names.pop(PeerId(peer), "")):
        return f"peer …{peer[-8:]}"
    return f"{name} (…{peer[-8:]})" if name in names.values() else name


def peers_in_words(number: int) -> str:
    """`1 peer`, `2 peers`."""
    return f"{number} peer{'s' * (number != 1)}"


def loss_clause(loss: float | None) -> str:
    """The end of a sentence that gives the held-out loss, if there is one."""
    return "" if loss is None else f"; held-out loss {loss_text(loss)}"
