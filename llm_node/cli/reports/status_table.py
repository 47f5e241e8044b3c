"""The table that `llm-node status` prints. Like that command, it must not import torch or hivemind.

Text from the document is always a `Text` object, because rich would interpret square brackets in a string as formatting.
"""

from collections import Counter

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from llm_node.cli.printing import OUTCOME_STYLE, STANDING_LABELS
from node.status.document import (
    ExchangeStatus,
    PeerStatus,
    PipelineStatus,
    RunStatus,
    StageStatus,
    StatusDocument,
    SwarmStatus,
    display_name,
)
from node.status.sites import site_line
from node.units import (
    accuracy_text,
    count,
    duration,
    epochs_done_text,
    format_ranges,
    gibibytes,
    loss_text,
    size,
    speed_text,
)

_MAX_ROWS = 20
_NAME_CHARS = 18
_MAX_AMENDMENTS = 5
_MAX_REASONS = 5
_MAX_VERSIONS = 4
_MAX_NAMES = 3
_OLD_S = 60.0
_STATE_STYLES = {
    "training": "green",
    "finishing": "green",
    "paused": "yellow",
    "joining": "yellow",
    "waiting": "yellow",
    "serving": "cyan",
    "spare": "cyan",
    "leaving": "dim",
    "silent": "red",
    "revoked": "red",
}


def render_status(document: StatusDocument) -> RenderableType:
    """Lay out a status document for a terminal.

    Returns:
        The run in one line, the swarm in another, warnings, a table of peers, and the last exchanges.
    """
    peers = document.peers
    exchanges = document.exchanges
    run = document.run
    about = f"  {count(run.parameters)} parameters · rounds of {duration(run.round_s)}"
    title = Text.assemble((run.name, "bold"), about, (f"  run {run.id[:12]}…", "dim"))
    parts: list[RenderableType] = [title, _swarm_line(document.swarm, run)]
    parts += [Text(f"{document.swarm.ending.text}.")] if document.swarm.ending else []
    for bottleneck in document.bottlenecks:
        parts.append(Text(f"Bottleneck: {bottleneck.text}", style="dim" if bottleneck.kind == "none" else "yellow"))
    for mark in document.curve.rollbacks[-1:]:
        parts.append(Text(f"rolled back to {mark.name}, {duration(max(document.generated_at_s - mark.at_s, 0.0))} ago"))
    amendments = document.amendments[-_MAX_AMENDMENTS:]
    parts += [Text(f"from round {change.from_round}: {change.text}") for change in amendments]
    warnings = [*(notice.text for notice in document.notices), *document.warnings]
    parts += [Text(f"! {warning}", style="yellow") for warning in warnings]
    if document.pipeline is not None:
        parts += [Text(), *_pipeline_lines(document.pipeline, document.stages)]
    has_peers = any(peer.role == "trainer" for peer in peers)
    parts += [Text(), _peer_table(peers, run.unit) if has_peers else Text("no peers yet", style="dim")]
    if len(peers) > _MAX_ROWS:
        parts.append(Text(f"and {len(peers) - _MAX_ROWS} more peers", style="dim"))
    parts += [Text(site_line(site)) for site in document.sites[:_MAX_ROWS]]
    parts += _standing_lines(peers)
    parts += [_version_line(peers)] if peers else []
    parts += [_reason_line(peer) for peer in peers if peer.why][:_MAX_REASONS]
    parts += [Text(), Text("last exchanges", style="bold")]
    parts.append(_exchange_table(exchanges[:5]) if exchanges else Text("none yet", style="dim"))
    return Group(*parts)


def _swarm_line(swarm: SwarmStatus, run: RunStatus) -> Text:
    rounds = f"round {swarm.round}" + (f" of {run.total_rounds}" if run.total_rounds else "")
    heldout = f"{run.evaluation_set} loss not measured yet"
    if swarm.heldout_loss is not None:
        age_s = swarm.heldout_age_s or 0.0
        age = f", {duration(age_s)} old" * (age_s >= _OLD_S)
        heldout = f"{run.evaluation_set} loss {loss_text(swarm.heldout_loss)} (round {swarm.heldout_round}{age})"
        heldout += "" if swarm.heldout_accuracy is None else f", {accuracy_text(swarm.heldout_accuracy)}"
    activity = [f"{swarm.training} of {swarm.peers} peers training", f"{speed_text(swarm.tokens_per_s)} {run.unit}/s"]
    activity += [f"waiting for {', '.join(swarm.awaited_sites)}"] * bool(swarm.awaited_sites)
    is_unverified = swarm.claimed_tokens > swarm.tokens
    parts = [
        *([heldout] if run.has_loss else []),
        rounds + (f", {duration(swarm.run_left_s)} left" if swarm.run_left_s else ""),
        *([] if swarm.epochs is None else [epochs_done_text(swarm.epochs, run.epochs)]),
        *(["training is over"] if swarm.ending else activity),
        f"{count(swarm.tokens)} {run.unit}" + f" ({count(swarm.claimed_tokens)} claimed)" * is_unverified,
        f"exchanges: {count(swarm.exchanges_averaged)} averaged, {count(swarm.exchanges_failed)} reported as failed",
    ]
    return Text(" · ".join(parts))


def _reason_line(peer: PeerStatus) -> Text:
    return Text.assemble(display_name(peer.name, peer.peer), (f": {peer.why}", "dim"))


def _standing_lines(peers: list[PeerStatus]) -> list[Text]:
    """The first names of each standing; nothing if all peers are trusted. The table has no room for another column."""
    names: dict[str, list[str]] = {}
    for peer in peers:
        if peer.role == "trainer" and peer.state != "revoked":
            names.setdefault(peer.standing, []).append(display_name(peer.name, peer.peer))
    if names.keys() <= {"trusted"}:
        return []
    lines = []
    for standing, label in STANDING_LABELS.items():
        if group := names.get(standing):
            more = f" and {len(group) - _MAX_NAMES} more" if len(group) > _MAX_NAMES else ""
            lines.append(Text.assemble((f"{label}: ", "dim"), ", ".join(group[:_MAX_NAMES]), more))
    return lines


def _version_line(peers: list[PeerStatus]) -> Text:
    """The most common versions. The table has no room for another column."""
    counts = Counter(peer.version or "unknown" for peer in peers).most_common(_MAX_VERSIONS)
    return Text("versions: " + ", ".join(f"{version} ({number})" for version, number in counts), style="dim")


def _pipeline_lines(pipeline: PipelineStatus, stages: list[StageStatus]) -> list[RenderableType]:
    """What each machine holds, and the bottleneck or the missing stages."""
    table = Table("machine", "holds", "layers", "memory", box=None, pad_edge=False, header_style="dim")
    for machine in pipeline.machines:
        holds = format_ranges("stage", machine.stages) + f"; {format_ranges('loading stage', machine.loading)}" * bool(
            machine.loading
        )
        memory = f"{gibibytes(machine.used_bytes)} of {gibibytes(machine.room_bytes)}" if machine.room_bytes else "–"
        layers = _layers_text([stage for stage in stages if stage.stage in machine.stages])
        table.add_row(*map(Text, (machine.name, holds, layers, memory)))
    lines: list[RenderableType] = [table] if pipeline.machines else []
    if pipeline.why_waiting:
        lines.append(Text(f"! {pipeline.why_waiting}", style="yellow"))
    if pipeline.bottleneck is not None:
        lines.append(Text(pipeline.bottleneck.text))
    return lines


def _layers_text(stages: list[StageStatus]) -> str:
    """The layers are not enumerated, because another node has chosen their numbers."""
    held = {status.stage for status in stages}
    firsts = [status.first_layer for status in stages if status.stage - 1 not in held]
    lasts = [status.last_layer for status in stages if status.stage + 1 not in held]
    ranges = [str(first) if first == last else f"{first}–{last}" for first, last in zip(firsts, lasts, strict=False)]
    return ", ".join(ranges + ["embedding", "head"] * (0 in held)) or "–"


def _peer_table(peers: list[PeerStatus], unit: str) -> Table:
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="dim")
    table.add_column("peer", no_wrap=True)
    table.add_column("state", no_wrap=True)
    table.add_column("route", no_wrap=True)
    for name in ("round", f"{unit}/s", "train", "val", "sent", "received"):
        table.add_column(Text(name), justify="right", no_wrap=True)
    for peer in peers[:_MAX_ROWS]:
        table.add_row(*_peer_row(peer))
    return table


def _peer_row(peer: PeerStatus) -> list[Text]:
    name = Text(display_name(peer.name, peer.peer))
    name.truncate(_NAME_CHARS, overflow="ellipsis")
    state = Text(peer.state, style=_STATE_STYLES[peer.state])
    if peer.state == "silent":
        state.append(f" {peer.age_s:.0f} s")
    numbers = ["–", "–"]
    if peer.role == "trainer":
        numbers = [str(peer.round), speed_text(peer.tokens_per_s)]
    numbers += [loss_text(peer.train_loss), loss_text(peer.heldout_loss)]
    numbers += [size(peer.sent_bytes), size(peer.received_bytes)]
    if peer.state == "revoked":
        numbers = ["–"] * len(numbers)
    route = Text("relayed", style="yellow") if peer.num_relayed else Text("direct")
    return [name, state, route, *map(Text, numbers)]


def _exchange_table(exchanges: list[ExchangeStatus]) -> Table:
    table = Table(box=None, pad_edge=False, show_header=False)
    for item in exchanges:
        pair = item.name if item.partner is None else f"{item.name} with {item.partner_name}"
        outcome = Text(item.outcome, style=OUTCOME_STYLE.get(item.outcome, ""))
        took = "" if item.partner is None else f"{item.seconds:.1f} s"
        table.add_row(Text(f"round {item.round}", style="dim"), Text(pair), outcome, Text(took, style="dim"))
    return table
