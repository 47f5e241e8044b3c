"""Prints events one per line: as sentences for people, or as JSON for programs."""

from __future__ import annotations

import time
from collections.abc import Callable

from rich.console import Console
from rich.table import Table
from rich.text import Text

from llm_node.cli.pasting import has_command, pasteable
from node.events.event import EventText, NodeEvent
from node.events.limits import Paused
from node.events.log import Listener
from node.events.network import Connecting, SwarmChanged
from node.events.rounds import ExchangeEnded

OUTCOME_STYLE = {
    "averaged": "green",
    "clipped": "yellow",
    "alone": "dim",
    "refused": "red",
    "timeout": "red",
    "lost": "red",
}
NUM_FIRST_ROUNDS = 20
MIN_GAP_S = 45.0
"""Rounds of a minute are all shown, even if their exchanges take different times."""


class RoundFilter:
    """Passes events on, but after the first rounds only the routine lines of about one round per minute.

    Rounds of a few seconds would otherwise fill a service's log. `--events` and events.jsonl still have all of them.
    """

    def __init__(self, listener: Listener, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._listener = listener
        self._clock = clock
        self._round = -1
        self._shown_at_s = 0.0
        self._num_shown = 0
        self._num_training = 0

    def __call__(self, event: NodeEvent) -> None:
        if isinstance(event, SwarmChanged) and event.training != self._num_training:
            self._num_training = event.training
        elif isinstance(event, ExchangeEnded | SwarmChanged) and event.round != self._round:
            if self._num_shown >= NUM_FIRST_ROUNDS and self._clock() < self._shown_at_s + MIN_GAP_S:
                return
            self._round = event.round
            self._shown_at_s = self._clock()
            self._num_shown += 1
        self._listener(event)


def print_json(console: Console, event: NodeEvent) -> None:
    """Print an event as a line of JSON, for programs that watch a node."""
    console.file.write(event.json_line())
    console.file.flush()


def print_event(console: Console, event: NodeEvent) -> None:
    """Print a line for an event that matters to people. Used when the output is not a terminal."""
    message = event.describe()
    if message is not None and not isinstance(event, Connecting):  # a command that cannot connect prints only its error
        print_message(console, message)


def print_for_script(console: Console, event: NodeEvent) -> None:
    """Print the level and the text of an event, which `llm_node.Swarm` logs. A pause stops the script, so it is a warning."""
    if (message := event.describe()) is not None:
        level = "warning" if isinstance(event, Paused) else message.level
        console.file.write("".join(f"{level} {line}\n" for line in pasteable(message.text).splitlines()))
        console.file.flush()


def print_message(console: Console, message: EventText) -> None:
    """Print a message after the time; in a terminal, wrapped between words and indented, unless it has a command."""
    text, style = pasteable(message.text), ""
    if message.level == "warning":
        text, style = f"warning: {text}", "yellow"
    clock = Text(time.strftime("%H:%M:%S"), style="dim")
    if console.is_terminal and not has_command(message.text):
        line = Table.grid(padding=(0, 1))
        line.add_column()
        line.add_column(overflow="fold")
        line.add_row(clock, Text(text, style=style))
        console.print(line)
    else:
        console.print(Text.assemble(clock, " ", (text, style)), soft_wrap=True)
