"""Prints the lines of `llm-node train` that are no events of a node."""

from pathlib import Path

from rich.console import Console

from llm_node.cli.pasting import pasteable
from node.events import EventLog
from protocol.helpers.routine_lines import Routine


class Report:
    """`Routine` lines go to the log, and are printed only if `is_verbose`."""

    def __init__(self, console: Console, *, is_verbose: bool) -> None:
        self.is_verbose = is_verbose
        self._console = console
        self._log = EventLog()

    def log_to(self, path: Path) -> None:
        """From now on, append the routine lines to this file, as events with the name `report`."""
        self._log.write_to(path)

    def say(self, *lines: str) -> None:
        """Print lines without wrapping them, so that invitation links and commands can be copied."""
        for line in lines:
            if line and isinstance(line, Routine):
                self._log.detail("report", line)
        if shown := [line for line in lines if self.is_verbose or not isinstance(line, Routine)]:
            text = pasteable("\n".join(shown))
            self._console.print(text, markup=False, highlight=False, emoji=False, soft_wrap=True)
