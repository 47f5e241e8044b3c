"""The live panel that `llm-node join` shows in a terminal.

Messages scroll by above the panel, which is redrawn in place. Long messages are wrapped; only the panel cuts off long
lines. The names of other peers are always `Text` objects, because rich would interpret square brackets in a string as
formatting.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from llm_node.cli.printing import STANDING_LABELS, StageRepeats
from llm_node.cli.running.routine_events import is_routine
from node.events import NodeEvent, peer_name
from node.swarm.progress import Progress
from node.swarm.time_left import overhead_left_s
from node.units import count, done_text, duration, epochs_done_text, left_text, size
from protocol.run.records import ExchangeNote, StageRecord, reads_data

if TYPE_CHECKING:
    from node.peer.peer import Participant
from llm_node.cli.pasting import pasteable
from llm_node.cli.printing import OUTCOME_STYLE, print_message
from node.units import loss_text, speed_text

REDRAW_S = 0.5
NUM_EXCHANGES = 4
_SWARM_ROWS = ("round", "swarm", "exchanges")


class WeightsProgress:
    """Follows the events `weights_progress`. `text` is empty unless a download or conversion is under way."""

    def __init__(self) -> None:
        self.text = ""
        self.fraction = 1.0
        self._start = 0.0, 0.0

    def __call__(self, event: NodeEvent) -> None:
        if event.name != "weights_progress":
            return
        fraction = event.fields["fraction"]
        if fraction <= self.fraction:
            self._start = time.monotonic(), fraction
        self.fraction = fraction
        self.text = f"{event.fields['doing']} · {100 * fraction:.1f} %" if fraction < 1.0 else ""
        started_s, first = self._start
        if first < fraction < 1.0:
            self.text += f" · {duration((time.monotonic() - started_s) * (1 - fraction) / (fraction - first))} left"


class LiveView:
    """Messages that scroll by, and below them a panel that is redrawn twice a second.

    Args:
        is_brief: leave out routine events, and the rows about the swarm while this peer has trained alone.
    """

    def __init__(self, console: Console, *, is_brief: bool = False) -> None:
        self._console = console
        self._is_brief = is_brief
        self._warnings: dict[tuple[str, str | None], NodeEvent] = {}
        """The lasting warnings, by their name and the file that they are about."""
        self._saved_at_s: float | None = None
        self._weights = WeightsProgress()
        self._repeats = StageRepeats()

    def __call__(self, event: NodeEvent) -> None:
        self._weights(event)
        for key, warning in list(self._warnings.items()):
            if event.ends(warning):
                self._warnings.pop(key, None)
        if event.name == "checkpoint_saved":
            self._saved_at_s = time.monotonic()
        if not event.text or event.level == "detail" or (self._is_brief and is_routine(event)):
            return
        if event.until:
            key = (event.name, event.fields.get("path"))
            is_new = key not in self._warnings
            self._warnings[key] = event
            if not is_new:
                return
        if not self._repeats.is_repeat(event):
            print_message(self._console, event)

    @contextlib.asynccontextmanager
    async def showing(self, peer: Participant) -> AsyncIterator[None]:
        """Draw the panel until the block is left. Its last state stays on the screen."""
        with Live(self.draw(peer), console=self._console, auto_refresh=False) as live:
            async with asyncio.TaskGroup() as tasks:
                drawing = tasks.create_task(self._redraw(live, peer))
                try:
                    yield
                finally:
                    drawing.cancel()
            live.update(self.draw(peer, hint=""), refresh=True)

    async def _redraw(self, live: Live, peer: Participant) -> None:
        while True:
            live.update(self.draw(peer), refresh=True)
            await asyncio.sleep(REDRAW_S)

    def draw(self, peer: Participant, hint: str = "Ctrl-C leaves the run, after saving its progress") -> RenderableType:
        """The current panel."""
        parts: list[RenderableType] = [Text(), self._figures(peer)]
        parts += [Text(f"! {pasteable(warning.text)}", style="yellow") for warning in self._warnings.values()]
        if hint:
            parts.append(Text("Leaving" if peer.session.announcement.state == "leaving" else hint, style="dim"))
        return Group(*parts)

    def _figures(self, machine: Participant) -> RenderableType:
        peer = machine.shown
        state = machine.shown_state
        progress, traffic = peer.progress, peer.progress.traffic
        amount = f"↑ {size(traffic.sent_bytes)}  ↓ {size(traffic.received_bytes)}"
        if self._weights.text and (state != "paused" or machine.session.announcement.may_hand_over):
            bar = ProgressBar(total=1.0, completed=self._weights.fraction, width=40)
            return _rows(
                [(state if state in ("paused", "leaving") else "joining", self._weights.text), ("", bar), ("", amount)]
            )
        if state == "joining":
            return _rows([("joining", f"downloading data and weights   {amount}")])
        if state == "paused":
            pause = None if machine.monitor is None else machine.monitor.pause
            return Text.assemble(("paused     ", "dim"), "" if pause is None else pasteable(pause.sentence))
        if state == "waiting":
            holds = [("holds", machine.holds)] if machine.holds else []
            return _rows([*holds, ("waiting", Text(machine.why_waiting, no_wrap=False))])
        if machine.node.facts.awaits_peers:
            return _rows([("run", "has not started yet")])
        losses = shown_losses(peer)
        credit = peer.session.announcement.credit
        others = peer.session.run.num_other_machines
        others_text = f"with {others} other peer{'s' * (others != 1)}" if others else "no other peers"
        held_out = loss_text(losses.heldout_loss)
        if progress.first_heldout_loss is not None and progress.heldout_loss != progress.first_heldout_loss:
            held_out += f" (first {loss_text(progress.first_heldout_loss)})"
        evaluation_set = progress.local_set or peer.manifest.evaluation_set
        unit = peer.manifest.unit
        speed = f"{speed_text(progress.tokens_per_s)} {unit}/s · {count(credit.tokens)} {unit} contributed"
        if progress.why_slowed:
            speed = f"{speed_text(progress.tokens_per_s)} {unit}/s · {progress.why_slowed}"
        elif progress.time_to_first_step_s is None:
            speed = "working on the first step, which can take minutes"
        if progress.data_shortage == "waiting":
            speed = f"not training · {count(credit.tokens)} {unit} contributed"
        rows: list[tuple[str, RenderableType]] = [
            ("round", _round(peer, self._console.width)),
            ("run", _run(machine)),
            ("loss", f"{loss_text(losses.train_loss)} training · {held_out} {evaluation_set}"),
            ("speed", speed),
            ("swarm", f"{others_text} · ↑ {size(credit.sent_bytes)}  ↓ {size(credit.received_bytes)}"),
            ("saved", f"{duration(time.monotonic() - self._saved_at_s)} ago" if self._saved_at_s else "not yet"),
            ("exchanges", f"{credit.exchanges_ok} averaged, {credit.exchanges_failed} failed"),
        ]
        if (standing := peer.standing.current) != "trusted":
            rows.insert(0, ("standing", " · ".join(filter(None, (STANDING_LABELS[standing], peer.standing.wait_text)))))
        if machine.holds:
            rows.insert(0, ("holds", f"{machine.holds} · iteration {progress.iteration}"))
        if self._is_brief and not (others or credit.exchanges_ok or credit.exchanges_failed):
            return _rows([row for row in rows if row[0] not in _SWARM_ROWS])
        return Group(_rows(rows), _exchanges(peer))


def _rows(rows: list[tuple[str, RenderableType]]) -> Table:
    table = Table.grid(padding=(0, 2), expand=True)
    table.add_column(style="dim", width=9, no_wrap=True)
    table.add_column(ratio=1, no_wrap=True, overflow="ellipsis")
    for label, value in rows:
        table.add_row(label, value)
    return table


def _round(peer: Participant, width: int) -> RenderableType:
    progress = peer.progress
    clock = peer.session.run.clock
    round_s = peer.session.run.round_s
    total = peer.session.run.facts.total_rounds
    is_settled = not peer.session.run.facts.data_end_round  # otherwise a peer may still propose an earlier end
    if 0 < total <= progress.round:
        return f"{total} of {total}" if is_settled else str(total)
    number = f"{progress.round} of {total}" if total and is_settled else str(progress.round)
    left_s = round_s if clock.started_at_s is None else max(0.0, clock.left_s(progress.round))
    bar = ProgressBar(total=round_s, completed=round_s - left_s, width=max(8, min(40, width - 52)))
    line = Table.grid(padding=(0, 2))
    line.add_row(number, bar, Text(f"{progress.step} steps · exchange in {duration(left_s)}", no_wrap=True))
    return line


def shown_losses(peer: Participant) -> Progress | StageRecord:
    """The source of the losses. Only stage 0 computes them, so a later stage shows those of a peer of stage 0."""
    if reads_data(peer.session.announcement.stage):
        return peer.progress
    records = [record for record in peer.node.directory.stage_peers.values() if record.stage == 0]
    return max(records, key=lambda record: record.heldout_round or 0) if records else peer.progress


def done_fraction(machine: Participant) -> float | None:
    """How much of the run's training is done; None if it has no end."""
    if 0 < machine.shown.session.run.facts.total_rounds <= machine.shown.progress.round:
        return 1.0
    return machine.status_node.run_progress.done_fraction(machine.node.facts)


def time_left(machine: Participant) -> str:
    """The time until the end of the run, or why it is not known. It is empty after the last round."""
    peer = machine.shown
    manifest, session = peer.manifest, peer.session
    left = (
        "time left not known yet"
        if manifest.sync.has_end or session.run.facts.control.length_changes
        else "no fixed end"
    )
    if 0 < session.run.facts.total_rounds <= peer.progress.round:
        left = ""
    elif peer.progress.data_shortage == "waiting":
        left = "waiting for a node that has the next data"
    elif peer.progress.data_shortage == "repeating":
        left = "repeating old data while waiting for more"
    elif (rounds := session.run.expected_rounds) < math.inf:
        position = peer.progress.round if session.run.clock.started_at_s is None else session.run.clock.position
        left_s = session.run.facts.times.between_s(position, rounds)
        left_s += overhead_left_s(
            session.run.facts, tokens_per_s=peer.progress.tokens_per_s, payload_s=peer.progress.payload_s
        )
        left = left_text(left_s, done_fraction=done_fraction(machine))
    return left


def _run(machine: Participant) -> str:
    """The epochs that the swarm has done, and the time left."""
    facts = machine.node.facts
    done = ""
    if (fraction := done_fraction(machine)) == 1.0:
        done = done_text(fraction)
    elif (epochs := machine.status_node.run_progress.epochs(facts)) is not None:
        done = epochs_done_text(epochs, facts.ledger.total_epochs(facts.manifest))
    return " · ".join(filter(None, [done, time_left(machine)]))


def _exchanges(peer: Participant) -> RenderableType:
    """The last exchanges, newest first. Empty rows keep the height of the panel constant."""
    table = Table.grid(padding=(0, 2))
    table.add_column(width=9)
    for _ in range(4):
        table.add_column(no_wrap=True, overflow="ellipsis")
    has_others = peer.session.run.num_other_machines > 0
    notes = [note for note in peer.progress.recent if has_others or note.outcome != "alone"][-NUM_EXCHANGES:]
    for note in reversed(notes):
        took = "" if note.partner is None else f"{note.seconds:.1f} s"
        outcome = Text(note.outcome, style=OUTCOME_STYLE[note.outcome])
        table.add_row("", Text(f"round {note.round}", style="dim"), outcome, _partner(peer, note), took)
    for _ in range(NUM_EXCHANGES - len(notes)):
        table.add_row("")
    return table


def _partner(peer: Participant, note: ExchangeNote) -> Text:
    if note.partner is None:
        return Text("no partner was free" if note.outcome == "alone" else "", style="dim")
    return Text(f"with {peer_name(note.partner, peer.node.directory.all_records)}")
