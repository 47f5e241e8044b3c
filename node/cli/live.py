"""The output of commands: a live panel in a terminal, plain lines elsewhere, JSON lines on request, and the table of
`llm-node status`.

In a terminal, messages scroll by above a panel that is redrawn in place. Long messages are wrapped; only the panel cuts
off long lines. The names of other peers are always `Text` objects, because rich would interpret square brackets in a
string as formatting.

`llm-node status` uses this module, so it must not import torch or hivemind.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import time
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any, TextIO, cast

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from bootstrap.document import display_name, printable
from node.events.log import ENDED_BY, EventText, count, describe, duration, json_line, size, topic
from protocol.directory import ExchangeNote
from protocol.identity import PeerId
from protocol.manifest import Manifest

if TYPE_CHECKING:
    from node.peer.peer import Peer, Summary

REFRESH_S = 0.5
NUM_EXCHANGES = 4
OUTCOME_STYLE = {
    "averaged": "green",
    "clipped": "yellow",
    "alone": "dim",
    "refused": "red",
    "timeout": "red",
    "lost": "red",
}


def run_lines(manifest: Manifest) -> list[str]:
    """A description of the run, one sentence per line."""
    model, sync, data, pipeline = manifest.model, manifest.sync, manifest.data, manifest.pipeline
    text = f"{count(data.train_tokens)} tokens ({data.kind})" if data.train_tokens else "each volunteer's own text"
    rounds = f"{sync.total_rounds} rounds of" if sync.total_rounds else "No fixed end, rounds of"
    layers = f"{model.num_layers} layer{'s' * (model.num_layers > 1)}, width {model.hidden_size}"
    averaging = {0: "no averaging", 1: "peers average in pairs", "all": "all peers average together"}
    partners = averaging.get(sync.partners, f"up to {manifest.num_partners} partners each")
    stages = f"Split into {pipeline.stages} stages; a peer trains one, a microbatch visits {pipeline.path_length}"
    return [
        f"Run {manifest.name}, signed by {manifest.organiser}",
        f"Model: {count(model.num_parameters)} parameters, {layers}; data: {text}",
        *([stages] if pipeline.stages > 1 else []),
        f"{rounds} {duration(sync.round_s)}; {partners}; run id {manifest.run_id[:8]}…",
        *_traffic_lines(manifest),
    ]


def _traffic_lines(manifest: Manifest) -> list[str]:
    """What a peer sends and receives in a day."""
    sync, num_stages = manifest.sync, manifest.pipeline.stages
    rounds_per_day = 86_400 / sync.round_s
    per_partner = manifest.payload_bytes * rounds_per_day
    # A snapshot has 4 bytes per weight. A peer downloads it at most once, and the peers take turns to send it.
    snapshots = 4 * manifest.num_trained / num_stages * rounds_per_day / sync.snapshot_rounds
    total = size(manifest.num_partners * per_partner + snapshots)
    parts = f"{size(per_partner)} per partner, {size(snapshots)} snapshots" if sync.partners else "snapshots"
    lines = [f"Traffic: up to {total} a day each way ({parts})"]
    return lines if num_stages == 1 else [*lines, "Stages also exchange activations, which can fill the whole link"]


def summary_lines(summary: Summary) -> list[str]:
    """What this peer contributed, and what its owner can do next."""
    rounds = f"{summary.rounds} round{'s' * (summary.rounds != 1)}"
    lines = [
        f"Trained on {summary.tokens:,} tokens in {rounds}. Exchanges with other peers: {summary.exchanges_ok}, "
        f"failed: {summary.exchanges_failed}. Sent {size(summary.sent_bytes)}, received {size(summary.received_bytes)}."
    ]
    if summary.val_loss_start is not None and summary.val_loss_end is not None:
        lines.append(f"Held-out loss {summary.val_loss_start:.3f} → {summary.val_loss_end:.3f} nats per token.")
    if summary.privacy:
        lines.append(summary.privacy)
    if summary.finished and summary.stage is not None:
        lines.append(f"The run is complete. This peer has stage {summary.stage}; the bootstrap node has all stages.")
    elif summary.finished:
        lines.append(
            "The run is complete. `llm-node generate` continues a text with the model, `llm-node export` saves it."
        )
    elif not summary.is_replaced:
        lines.append("Thank you. The same command continues later.")
    return lines


def print_json(console: Console, event: str, fields: dict[str, Any]) -> None:
    """Print an event as a line of JSON, for programs that watch a node."""
    console.file.write(json_line(event, fields))
    console.file.flush()


def print_event(console: Console, event: str, fields: dict[str, Any]) -> None:
    """Print a line for an event that matters to people. Used when the output is not a terminal."""
    message = describe(event, fields)
    if message is not None and event != "connecting":  # so that a command that cannot connect prints only its error
        _print_message(console, message)


class LiveView:
    """Messages that scroll by, and below them a panel that is redrawn twice a second."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._warnings: dict[str, EventText] = {}
        self._saved_at_s: float | None = None

    def __call__(self, event: str, fields: dict[str, Any]) -> None:
        if event in ENDED_BY:
            self._warnings.pop(topic(ENDED_BY[event], fields), None)
        if event == "checkpoint_saved":
            self._saved_at_s = time.monotonic()
        message = describe(event, fields)
        if message is None or message.level == "detail":
            return
        if event in ENDED_BY.values():
            is_new = topic(event, fields) not in self._warnings
            self._warnings[topic(event, fields)] = message
            if not is_new:
                return
        _print_message(self._console, message)

    @contextlib.asynccontextmanager
    async def showing(self, peer: Peer) -> AsyncIterator[None]:
        """Draw the panel until the block is left. Its last state stays on the screen."""
        with Live(self.draw(peer), console=self._console, auto_refresh=False) as live:
            async with asyncio.TaskGroup() as tasks:
                drawing = tasks.create_task(self._redraw(live, peer))
                try:
                    yield
                finally:
                    drawing.cancel()
            live.update(self.draw(peer, hint=""), refresh=True)

    async def _redraw(self, live: Live, peer: Peer) -> None:
        while True:
            live.update(self.draw(peer), refresh=True)
            await asyncio.sleep(REFRESH_S)

    def draw(
        self, peer: Peer, hint: str = "Ctrl-C leaves the run; the same command continues it later"
    ) -> RenderableType:
        """The current panel."""
        parts: list[RenderableType] = [Text(), self._figures(peer)]
        parts += [Text(f"! {message.text}", style="yellow") for message in self._warnings.values()]
        if hint:
            parts.append(Text("Leaving" if peer.progress.state == "leaving" else hint, style="dim"))
        return Group(*parts)

    def _figures(self, peer: Peer) -> RenderableType:
        progress, traffic = peer.progress, peer.progress.traffic
        amount = f"↑ {size(traffic.sent_bytes)}  ↓ {size(traffic.received_bytes)}"
        if progress.state == "joining":
            return _rows([("joining", f"downloading data and weights   {amount}")])
        others = sum(record.role == "trainer" for record in peer.service.directory.peers.values())
        others_text = f"with {others} other peer{'s' * (others != 1)}" if others else "no other peers"
        held_out = _loss(progress.val_loss)
        if progress.first_val_loss is not None and progress.rounds_done:
            held_out += f" (first {_loss(progress.first_val_loss)})"
        speed = f"{count(progress.tokens_per_s)} tokens/s · {count(progress.session_tokens)} tokens contributed"
        if progress.time_to_first_step_s is None:
            speed = "working on the first step, which can take minutes"
        rows: list[tuple[str, RenderableType]] = [
            ("round", _round(peer, self._console.width)),
            ("loss", f"{_loss(progress.train_loss)} training · {held_out} held-out"),
            ("speed", speed),
            ("swarm", f"{others_text} · {amount}"),
            ("saved", f"{duration(time.monotonic() - self._saved_at_s)} ago" if self._saved_at_s else "not yet"),
            ("exchanges", f"{progress.exchanges_ok} averaged, {progress.exchanges_failed} failed"),
        ]
        if progress.stage is not None:
            stage = f"{progress.stage} of {peer.manifest.pipeline.stages} stages, numbered from 0"
            rows.insert(0, ("stage", f"{stage} · iteration {progress.iteration}"))
        return Group(_rows(rows), _exchanges(peer))


class BootstrapView:
    """Output of a bootstrap node: the command for joining, the status page, warnings, and the state of the swarm.

    A context manager. In a terminal, the state of the swarm is one line that is redrawn in place.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False) if console.is_terminal else None

    def __enter__(self) -> BootstrapView:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        if self._live is not None:
            self._live.stop()

    def __call__(self, event: str, fields: dict[str, Any]) -> None:
        message = describe(event, fields)
        if event == "serving":
            self._say(f"Run {fields['name']} ({fields['run'][:12]}) is published. Volunteers join it with:")
            for address in fields["addresses"]:
                self._say(f"  llm-node join --peer {address}")
            self._say("Ctrl-C stops this node. The peers continue to train without it.")
        elif event == "swarm" and message is not None and self._live is not None:
            self._live.update(Text(message.text, no_wrap=True, overflow="ellipsis"), refresh=True)
        elif event == "web_page":
            self._say(f"Status page: {fields['url']}")
        elif message is not None and event not in ("alone", "no_longer_alone"):  # normal for a bootstrap node
            _print_message(self._console, message)

    def _say(self, line: str) -> None:
        self._console.print(line, markup=False, highlight=False, soft_wrap=True)


def _print_message(console: Console, message: EventText) -> None:
    """Print a message after the time; in a terminal, wrapped between words and indented."""
    text, style = message.text, ""
    if message.level == "warning":
        text, style = f"warning: {text}", "yellow"
    clock = Text(time.strftime("%H:%M:%S"), style="dim")
    if console.is_terminal:
        line = Table.grid(padding=(0, 1))
        line.add_column()
        line.add_column(overflow="fold")
        line.add_row(clock, Text(text, style=style))
        console.print(line)
    else:
        console.print(Text.assemble(clock, " ", text), soft_wrap=True)


def _rows(rows: list[tuple[str, RenderableType]]) -> Table:
    table = Table.grid(padding=(0, 2), expand=True)
    table.add_column(style="dim", width=9, no_wrap=True)
    table.add_column(ratio=1, no_wrap=True, overflow="ellipsis")
    for label, value in rows:
        table.add_row(label, value)
    return table


def _round(peer: Peer, width: int) -> RenderableType:
    sync, progress, clock = peer.manifest.sync, peer.progress, peer.session.clock
    number = f"{progress.round} of {sync.total_rounds}" if sync.total_rounds else str(progress.round)
    left_s = sync.round_s if clock.started_at_s is None else max(0.0, clock.left_s(progress.round))
    bar = ProgressBar(total=sync.round_s, completed=sync.round_s - left_s, width=max(8, min(40, width - 52)))
    line = Table.grid(padding=(0, 2))
    line.add_row(number, bar, Text(f"{progress.step} steps · exchange in {duration(left_s)}", no_wrap=True))
    return line


def _exchanges(peer: Peer) -> RenderableType:
    """The last exchanges, newest first. Empty rows keep the height of the panel constant."""
    table = Table.grid(padding=(0, 2))
    table.add_column(width=9)
    for _ in range(4):
        table.add_column(no_wrap=True, overflow="ellipsis")
    notes = list(peer.progress.recent)[-NUM_EXCHANGES:]
    for note in reversed(notes):
        took = "" if note.partner is None else f"{note.seconds:.1f} s"
        outcome = Text(note.outcome, style=OUTCOME_STYLE[note.outcome])
        table.add_row("", Text(f"round {note.round}", style="dim"), outcome, _partner(peer, note), took)
    for _ in range(NUM_EXCHANGES - len(notes)):
        table.add_row("")
    return table


def _partner(peer: Peer, note: ExchangeNote) -> Text:
    if note.partner is None:
        return Text("no partner was free" if note.outcome == "alone" else "", style="dim")
    record = peer.service.directory.all_records.get(PeerId(note.partner))
    name = "" if record is None else printable(record.name).strip()
    return Text.assemble("with ", f"{name} " if name else "", (f"…{note.partner[-8:]}", "dim"))


def _loss(loss: float | None) -> str:
    return "–" if loss is None else f"{loss:.3f}"


_MAX_ROWS = 20
_NAME_CHARS = 18
_STATE_STYLES = {"training": "green", "joining": "yellow", "serving": "cyan", "leaving": "dim", "silent": "red"}
_COLUMNS = ("round", "steps", "tokens/s", "train", "val", "sent", "received")


def render_status(document: Mapping[str, Any]) -> RenderableType:
    """Lay out a checked status document (see `bootstrap.document.StatusDocument`) for a terminal.

    Returns:
        The run in one line, the swarm in another, warnings, a table of peers, and the last exchanges.
    """
    swarm, peers, exchanges = document["swarm"], document["peers"], document["exchanges"]
    run = document["run"]
    about = f"  {count(run['parameters'])} parameters · rounds of {duration(run['round_s'])}"
    title = Text.assemble((run["name"], "bold"), about, (f"  run {run['id'][:12]}…", "dim"))
    parts: list[RenderableType] = [title, _swarm_line(swarm, run)]
    if document["stages"]:
        parts.append(_stage_line(document["stages"]))
    parts += [Text(f"! {warning}", style="yellow") for warning in document["warnings"]]
    has_peers = any(peer["role"] == "trainer" for peer in peers)
    parts += [Text(), _peer_table(peers) if has_peers else Text("no peers yet", style="dim")]
    if len(peers) > _MAX_ROWS:
        parts.append(Text(f"and {len(peers) - _MAX_ROWS} more peers", style="dim"))
    parts += [Text(), Text("last exchanges", style="bold")]
    parts.append(_exchange_table(exchanges[:5]) if exchanges else Text("none yet", style="dim"))
    return Group(*parts)


def _swarm_line(swarm: Mapping[str, Any], run: Mapping[str, Any]) -> Text:
    rounds = f"round {swarm['round']}" + (f" of {run['total_rounds']}" if run["total_rounds"] else "")
    val = "held-out loss not measured yet"
    if swarm["val_loss"] is not None:
        val = f"held-out loss {swarm['val_loss']:.3f} (round {swarm['val_round']})"
    parts = [
        val,
        rounds,
        f"{swarm['training']} of {swarm['peers']} peers training",
        f"{count(swarm['tokens_per_s'])} tokens/s",
        f"{count(swarm['tokens'])} tokens",
        f"{count(swarm['exchanges_ok'])} exchanges, {count(swarm['exchanges_failed'])} failed",
    ]
    return Text(" · ".join(parts))


def _stage_line(stages: list[Mapping[str, Any]]) -> Text:
    """How many peers hold each stage of the pipeline."""
    line = Text("peers per stage  ")
    for stage in stages:
        line.append(f"{stage['stage']}: ", style="dim")
        line.append(f"{stage['peers']}  ", style="" if stage["peers"] else "red")
    return line


def _peer_table(peers: list[Mapping[str, Any]]) -> Table:
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="dim")
    table.add_column("peer", no_wrap=True)
    table.add_column("state", no_wrap=True)
    for name in _COLUMNS:
        table.add_column(name, justify="right", no_wrap=True)
    for peer in peers[:_MAX_ROWS]:
        table.add_row(*_peer_row(peer))
    return table


def _peer_row(peer: Mapping[str, Any]) -> list[Text]:
    name = Text(display_name(peer["name"], peer["peer"]))
    name.truncate(_NAME_CHARS, overflow="ellipsis")
    if peer["stage"] is not None:
        name.append(f" stage {peer['stage']}", style="dim")
    state = Text(peer["state"], style=_STATE_STYLES[peer["state"]])
    if peer["state"] == "silent":
        state.append(f" {peer['age_s']:.0f} s")
    numbers = ["–", "–", "–"]
    if peer["role"] == "trainer":
        numbers = [str(peer["round"]), str(peer["step"]), count(peer["tokens_per_s"])]
    numbers += [_loss(peer["train_loss"]), _loss(peer["val_loss"])]
    numbers += [size(peer["sent_bytes"]), size(peer["received_bytes"])]
    return [name, state, *map(Text, numbers)]


def _exchange_table(exchanges: list[Mapping[str, Any]]) -> Table:
    table = Table(box=None, pad_edge=False, show_header=False)
    for item in exchanges:
        pair = item["name"] if item["partner"] is None else f"{item['name']} with {item['partner_name']}"
        outcome = Text(item["outcome"], style=OUTCOME_STYLE.get(item["outcome"], ""))
        took = "" if item["partner"] is None else f"{item['seconds']:.1f} s"
        table.add_row(Text(f"round {item['round']}", style="dim"), Text(pair), outcome, Text(took, style="dim"))
    return table


# ---- output after the terminal has been closed


def safe_stream(stream: TextIO) -> TextIO:
    """Wrap standard output or standard error for `rich.Console(file=...)`, so that writing never raises OSError.

    After the terminal is closed, or the program that reads the output through a pipe has ended, all text is dropped. In
    the second case this process also gets SIGTERM, so that it leaves the run properly.
    """
    return cast(TextIO, _SafeStream(stream))


class _SafeStream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError as error:  # after other errors, such as a full disk, the next write tries again
            if error.errno in (errno.EIO, errno.EPIPE):
                self._drop_all()
            if error.errno == errno.EPIPE:
                os.kill(os.getpid(), signal.SIGTERM)
        return len(text)

    def flush(self) -> None:
        """Do nothing, because `write` has already flushed. If that failed, flushing again would raise the error."""

    def _drop_all(self) -> None:
        """Redirect the stream to /dev/null. Otherwise Python fails at exit, when it writes the text that is still
        buffered."""
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self._stream.fileno())
        os.close(nowhere)
