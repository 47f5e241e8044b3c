"""The warnings of `logging` become events."""

import logging

from node.events.logged import Logged, LogToEvents
from tests.node.virtual_swarm import recording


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


def test_logged_errors_are_shown_but_no_warnings_about_other_peers() -> None:
    assert Logged(level="warning", source="protocol.discovery.directory", text="a peer lied").describe() is None
    assert Logged(level="warning", source="node.peer.peer", text="there is little free memory").describe()
    message = Logged(level="error", source="x", text="p2pd does not come back").describe()
    assert message is not None
    assert message.level == "warning"
