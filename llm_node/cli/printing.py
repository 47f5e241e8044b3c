"""Prints events one per line: as sentences for people, or as JSON for programs."""

from __future__ import annotations

import time

from rich.console import Console
from rich.table import Table
from rich.text import Text

from llm_node.cli.pasting import has_command, pasteable
from node.events.event import EventText, NodeEvent
from node.events.limits import Paused
from node.events.network import Connecting

OUTCOME_STYLE = {
    "averaged": "green",
    "clipped": "yellow",
    "alone": "dim",
    "refused": "red",
    "timeout": "red",
    "lost": "red",
}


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
