"""Records a node's events, and checks the event names that tests ask for.

An event's name is only a string. Without the check, a test that expects no such event would pass with a misspelt name.
"""

import functools
import re
from typing import Any

from node.events import EventLog, NodeEvent
from tests import ROOT

_REPORT = re.compile(r'\.(?:detail|info|warn)\(\s*"([a-z_]+)"')


@functools.cache
def event_names() -> frozenset[str]:
    """The names of all events that the source code reports."""
    paths = [path for folder in ("node", "bootstrap", "llm_node") for path in (ROOT / folder).rglob("*.py")]
    return frozenset(name for path in paths for name in _REPORT.findall(path.read_text()))


def check_names(*names: str) -> None:
    """Fail unless the source code reports events with all these names."""
    unknown = set(names) - event_names()
    assert not unknown, f"no event is called {unknown}"


class Recorded(list[NodeEvent]):
    """Events in the order in which they were reported."""

    def named(self, *names: str) -> Recorded:
        """The events with one of these names."""
        check_names(*names)
        return Recorded(event for event in self if event.name in names)

    def names(self) -> list[str]:
        """The name of each event. To check that an event is missing, use `named`."""
        return [event.name for event in self]

    def fields(self, name: str) -> list[dict[str, Any]]:
        """The fields of each event with this name."""
        return [event.fields for event in self.named(name)]

    def texts(self, name: str) -> list[str]:
        """The text of each event with this name."""
        return [event.text for event in self.named(name)]


def recording() -> tuple[EventLog, Recorded]:
    """An event log, and a list to which all its events are added."""
    log, recorded = EventLog(), Recorded()
    log.listen(recorded.append)
    return log, recorded
