"""Prints events one per line: as sentences for people, or as JSON for programs."""

import time
from collections.abc import Callable

from rich.console import Console
from rich.table import Table
from rich.text import Text

from llm_node.cli.pasting import has_command, pasteable
from node.events import Listener, NodeEvent

OUTCOME_STYLE = {
    "averaged": "green",
    "clipped": "yellow",
    "alone": "dim",
    "refused": "red",
    "timeout": "red",
    "lost": "red",
}
STANDING_LABELS = {
    "trusted": "trusted",
    "verified": "verified",
    "pending": "being verified",
    "unaudited": "not audited",
    "untrained": "audit failed",
    "undelivered": "proofs missing",
    "harmful": "harmful",
}
"""The name of each standing (averaging/defence/reputations.py). node/status/static/standing.js has the same."""
REPEAT_S = 60.0
"""The stages of one machine report the same thing within this time."""
_ALIKE_IN_ALL_STAGES = ("training", "resumed", "snapshot_adopted")
"""Routine events whose texts differ between stages only in details."""
NUM_FIRST_ROUNDS = 20
MIN_GAP_S = 45.0
"""Rounds of a minute are all shown, even if their exchanges take different times."""


class RoundFilter:
    """Passes events on to a user's script, but after the first rounds only the exchanges of about one round per minute.

    Rounds of a few seconds would otherwise fill the script's log. Rounds without a partner are left out.
    """

    def __init__(self, listener: Listener, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._listener = listener
        self._clock = clock
        self._round = -1
        self._shown_at_s = 0.0
        self._num_shown = 0

    def __call__(self, event: NodeEvent) -> None:
        if event.name == "exchange" and event.fields["outcome"] == "alone":
            return
        if event.name == "exchange" and event.fields["round"] != self._round:
            if self._num_shown >= NUM_FIRST_ROUNDS and self._clock() < self._shown_at_s + MIN_GAP_S:
                return
            self._round = event.fields["round"]
            self._shown_at_s = self._clock()
            self._num_shown += 1
        self._listener(event)


class StageRepeats:
    """Recognizes events that another stage of this machine, or the machine itself, has just reported."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._reported: dict[str, tuple[float, set[int | None]]] = {}
        """For each message, when it was printed and which stages have reported it since."""

    def is_repeat(self, event: NodeEvent) -> bool:
        """Call this once for each event. If one stage reports a message twice, it has happened twice."""
        now_s = self._clock()
        self._reported = {key: entry for key, entry in self._reported.copy().items() if now_s - entry[0] < REPEAT_S}
        key = event.name if event.name in _ALIKE_IN_ALL_STAGES else event.text
        stage = event.fields.get("stage")
        _, stages = self._reported.get(key, (now_s, {stage}))
        if stage in stages:
            self._reported[key] = now_s, {stage}
            return False
        stages.add(stage)
        return True


def print_json(console: Console, event: NodeEvent) -> None:
    """Print an event as a line of JSON, for programs that watch a node."""
    console.file.write(event.json_line())
    console.file.flush()


def print_event(console: Console, event: NodeEvent) -> None:
    """Print a line for an event that matters to people. Used when the output is not a terminal."""
    if event.text and event.name != "connecting":  # a command that cannot connect prints only its error
        print_message(console, event)


def print_for_script(console: Console, event: NodeEvent) -> None:
    """Print the level and the text of an event, which `llm_node.Swarm` logs. Whatever stops the script is a warning."""
    if event.text:
        level = "warning" if event.name in ("paused", "waiting_for_peers", "not_handed_over") else event.level
        console.file.write("".join(f"{level} {line}\n" for line in pasteable(event.text).splitlines()))
        console.file.flush()


def print_message(console: Console, event: NodeEvent) -> None:
    """Print the text of an event after the time; in a terminal, wrapped between words and indented, unless it has a command."""
    text, style = pasteable(event.text), ""
    if event.level == "warning":
        text, style = f"warning: {text}", "yellow"
    clock = Text(time.strftime("%H:%M:%S"), style="dim")
    if console.is_terminal and not has_command(event.text):
        line = Table.grid(padding=(0, 1))
        line.add_column()
        line.add_column(overflow="fold")
        line.add_row(clock, Text(text, style=style))
        console.print(line)
    else:
        console.print(Text.assemble(clock, " ", (text, style)), soft_wrap=True)
