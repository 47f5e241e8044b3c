"""The log of a peer whose output is not a terminal, as in a notebook, in a service or under `nohup`.

Messages are printed at once. A line with progress, loss and time left comes at a steady rate, whatever the length of a round.
Routine work is only counted in that line; `--events` and events.jsonl have all of it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from rich.console import Console

from llm_node.cli.printing import StageRepeats, print_event
from llm_node.cli.running.live import WeightsProgress, done_fraction, shown_losses, time_left
from llm_node.cli.running.routine_events import is_routine
from node.events import PROGRESS_INTERVAL_S, NodeEvent
from node.units import done_text, losses_text, size, speed_text

if TYPE_CHECKING:
    from node.peer.peer import Participant

_ROUTINE = ("snapshot_published", "snapshot_kept", "stage_backed_up", "iteration")
_FAILED = ("refused", "timeout", "lost")


class ProgressLog:
    """The counterpart of `LiveView` for a file or a pipe. With `is_brief`, it leaves out routine events and repeated lines."""

    def __init__(self, console: Console, *, is_brief: bool = False) -> None:
        self._console = console
        self._is_brief = is_brief
        self._peer: Participant | None = None
        self._has_averaged = False
        self._has_stepped = False
        self._last_progress = ""
        self._weights = WeightsProgress()
        self._repeats = StageRepeats()
        self._details: dict[str, NodeEvent] = {}
        """The newest detail of each name that is worth a line. It waits for the next line of progress."""

    def __call__(self, event: NodeEvent) -> None:
        self._weights(event)
        if event.level != "detail":
            if not (self._is_brief and is_routine(event)) and not self._repeats.is_repeat(event):
                print_event(self._console, event)
        elif event.name == "step" and not self._has_stepped:
            self._has_stepped = True
            self._print_progress()
        elif event.name == "exchange" and event.fields["outcome"] == "averaged" and not self._has_averaged:
            self._has_averaged = True
            print_event(self._console, event)
        elif _is_worth_a_line(event):
            self._details[event.name] = event

    @contextlib.asynccontextmanager
    async def showing(self, peer: Participant) -> AsyncIterator[None]:
        """Print the progress of this peer until the block is left."""
        self._peer = peer
        async with asyncio.TaskGroup() as tasks:
            printing = tasks.create_task(self._print_regularly())
            try:
                yield
            finally:
                printing.cancel()
                self._print_details()

    async def _print_regularly(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            self._print_progress()

    def _print_progress(self) -> None:
        self._print_details()
        if self._peer is not None:
            text = _progress_text(self._peer, weights=self._weights.text)
            if not (self._is_brief and text == self._last_progress):
                print_event(self._console, NodeEvent(name="progress", level="detail", text=text))
            self._last_progress = text

    def _print_details(self) -> None:
        for name in list(self._details):
            print_event(self._console, self._details.pop(name))


def _is_worth_a_line(detail: NodeEvent) -> bool:
    if detail.name == "exchange":
        return detail.fields["outcome"] in _FAILED
    if detail.name == "heldout_loss":
        return bool(detail.fields["sources"])  # the line of progress has only the total
    return bool(detail.text) and detail.name not in _ROUTINE


def _progress_text(machine: Participant, *, weights: str) -> str:
    """Empty while the peer pauses or waits, since a message has said so, and nothing changes."""
    peer = machine.shown
    progress, traffic = peer.progress, peer.progress.traffic
    state = machine.shown_state
    if weights and (state != "paused" or machine.session.announcement.may_hand_over):
        return weights
    if state == "joining":
        return f"Getting the data and the weights · received {size(traffic.received_bytes)}"
    if state in ("paused", "waiting", "leaving"):
        return ""
    is_waiting = progress.data_shortage == "waiting"
    if progress.time_to_first_step_s is None and not (is_waiting or progress.why_slowed):
        return "Working on the first step, which can take minutes"
    losses = shown_losses(peer)
    credit = peer.session.announcement.credit
    parts = [
        done_text(done_fraction(machine)),
        time_left(machine),
        losses_text(
            losses.train_loss,
            losses.heldout_loss,
            heldout_round=losses.heldout_round,
            evaluation_set=progress.local_set or peer.manifest.evaluation_set,
        ),
        "" if is_waiting else f"{speed_text(progress.tokens_per_s)} {peer.manifest.unit}/s",
        progress.why_slowed,
        f"round {progress.round}",
        machine.holds,
    ]
    if (others := peer.session.run.num_other_machines) or credit.exchanges_ok or credit.exchanges_failed:
        parts += [
            f"{others} other peer{'s' * (others != 1)}",
            f"exchanges: {credit.exchanges_ok} averaged, {credit.exchanges_failed} failed",
            f"sent {size(credit.sent_bytes)}, received {size(credit.received_bytes)}",
        ]
    else:
        parts.append("alone")
    return " · ".join(filter(None, parts))
