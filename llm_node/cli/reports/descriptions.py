"""Describes a run before a peer starts, and the peer's contribution when it ends."""

import math
from typing import TYPE_CHECKING

from llm_node.cli.reports.length_report import describe_length
from llm_node.estimate.peer_kinds import PEER_KINDS
from node.data.disk_estimate import first_download_bytes, max_disk_bytes
from node.data.traffic_estimate import max_run_s, max_traffic
from node.limits.settings import Limits
from node.pipeline.advice import pipeline_lines
from node.units import count, duration, format_ranges, size
from protocol.deadlines import DAY_S
from protocol.helpers.routine_lines import Routine, routine_if
from protocol.run.control import Control
from protocol.run.manifest import Manifest, SyncSpec
from protocol.run.round_times import RoundTimes
from protocol.run.run_facts import ledger_under
from protocol.run.sizes import exchange_plan, initial_files_bytes

if TYPE_CHECKING:
    from node.peer.summary import Summary

NOT_SAVED = (
    "warning: The last checkpoint was not saved, so the newest training is lost unless another node has it. "
    "Free some space before you run the same command again."
)
_EXAMPLE_FLOPS = {"CPUs": PEER_KINDS["cpu"].flops, "GPUs": PEER_KINDS["rtx4090"].flops}


def run_lines(manifest: Manifest, control: Control | None = None) -> list[str]:
    """A description of the run with the amendments in `control`, one sentence per line."""
    control = control or Control.initial(manifest)
    sync = manifest.sync
    averaging = {0: "no averaging", 1: "peers average in pairs", "all": "all peers average together"}
    partners = averaging.get(sync.requested_partners, f"up to {exchange_plan(manifest).num_partners} partners each")
    pipeline = pipeline_lines(manifest, flops=_EXAMPLE_FLOPS)
    download = size(first_download_bytes(manifest)) + " for each stage" * bool(pipeline)
    return [
        f"Run {manifest.name}, signed by {manifest.organiser}",
        _model_line(manifest, control),
        *_base_lines(manifest),
        f"Length: {describe_length(manifest, control)}",
        *([f"Start: when {sync.min_peers} trusted peers are ready"] if control.awaits_peers(manifest) else []),
        f"{_rounds(manifest, control).capitalize()}; {partners}; run id {manifest.run_id[:8]}…",
        *_method_lines(sync),
        *(pipeline or _averaging_traffic_lines(manifest, control)),
        f"Download at the start: about {download}; disk space: up to {size(max_disk_bytes(manifest))}",
    ]


def host_lines(manifest: Manifest, control: Control) -> list[str]:
    """The shorter description for `llm-node train`, whose peer gets everything from this machine."""
    return [
        Routine(_model_line(manifest, control)),
        *_base_lines(manifest),
        Routine(f"Length: {describe_length(manifest, control)}"),
        *(f"{line}; {_rounds(manifest, control)}" for line in _method_lines(manifest.sync)),
        *pipeline_lines(manifest, flops=_EXAMPLE_FLOPS),
        Routine("Traffic: almost none until another machine joins"),
    ]


def _base_lines(manifest: Manifest) -> list[str]:
    state = manifest.initial_state
    if manifest.kind == "custom" or not (state.pretrained and manifest.inner.lora_rank):
        return []
    base = {
        "": f"{'rounded to' if state.pretrained.dtype == 'float32' else 'as published, in'} 16 bits (--base-bits 16)",
        "init": "quantized to 4 bits (--base-bits 4)",
        "publisher": "as published, in 4 bits",
    }[state.pretrained.quantized_by]
    if state.num_quantized:
        base += f"; {math.floor(100 * min(1, state.num_quantized / manifest.num_parameters))} % of the parameters have 4 bits"
    is_as_published = base.startswith("as published")
    return [routine_if(is_as_published, f"Frozen weights: {size(initial_files_bytes(manifest))}, {base}")]


def _rounds(manifest: Manifest, control: Control) -> str:
    """How long the rounds are, and how short they can become."""
    round_s = RoundTimes(manifest.sync, control.pace_changes).newest_s
    shortest_s = manifest.sync.shortest_round_s
    when = (" at first" if control.has_automatic_pace(manifest) else " unless amended") * (shortest_s < round_s)
    if control.pace_changes:
        when = f" from round {control.pace_changes[-1].from_round:,}"
    return f"rounds of {duration(round_s)}{when}" + f", never below {shortest_s:g} s" * (shortest_s < round_s)


def _method_lines(sync: SyncSpec) -> list[str]:
    """Only organisers who have chosen a method need to see it."""
    if not sync.model_dump(include={"outer_optimizer", "outer", "codec"}, exclude_defaults=True):
        return []
    values = ", ".join(f"{name} {value:g}" for name, value in {**sync.outer_method.defaults, **sync.outer}.items())
    reason = ", for short runs and pipelines" * (sync.outer == sync.outer_method.short_run)
    return [f"Outer optimizer: {sync.outer_optimizer} ({values}{reason}); codec: {sync.codec}"]


def _model_line(manifest: Manifest, control: Control) -> str:
    if manifest.kind == "custom":
        return f"Model: {count(manifest.num_trained)} values of the organiser's own model; data: each script's own"
    model, data = manifest.model, manifest.data
    text = (
        f"{count(manifest.train_tokens)} tokens ({data.kind})" if data.train_tokens else "each volunteer's local data"
    )
    if control.data is not None:
        ledger = ledger_under(manifest, control)
        text = f"about {count(ledger.epoch_units * ledger.units.mean_tokens)} tokens"
    layers = f"{model.num_layers} layer{'s' * (model.num_layers > 1)}, width {model.hidden_size}"
    return f"Model: {count(model.num_parameters)} parameters, {layers}; data: {text}"


def traffic_lines(manifest: Manifest, control: Control) -> list[str]:
    """The traffic of any kind of run."""
    return pipeline_lines(manifest, flops=_EXAMPLE_FLOPS) or _averaging_traffic_lines(manifest, control)


def _averaging_traffic_lines(manifest: Manifest, control: Control) -> list[str]:
    """What a peer sends and receives in the whole run, or in a day if the run can take longer."""
    sync = manifest.sync
    length = control.length(manifest)
    run_s = max_run_s(manifest, control)
    span = "a day each way"
    if run_s < DAY_S:
        span = "each way in the whole run" + f" if that takes {duration(run_s)}" * (not length.total_s)
    traffic = max_traffic(manifest, control)
    part = f", of which {size(traffic.per_partner_bytes)} per partner" if sync.partners else ""
    lines = [f"Traffic: up to {size(traffic.total_bytes)} {span}{part}"]
    if (round_s := RoundTimes(sync, control.pace_changes).newest_s) > sync.shortest_round_s:
        now_bytes = max_traffic(manifest, control, round_s=round_s).total_bytes
        lines.append(
            f"That is with the shortest rounds; with rounds of {duration(round_s)} it is up to {size(now_bytes)}"
        )
    if traffic.text_bytes > 0.01 * traffic.total_bytes and run_s >= DAY_S:
        lines.append(
            f"This includes {size(traffic.text_bytes)} of text for a fast GPU; a slower peer may download less"
        )
    return lines


def limits_line(limits: Limits) -> str:
    """The owner's limits, and how to change them."""
    return f"Your limits: {'; '.join(limits.lines()) or 'none'} (see `llm-node limits --help` and `llm-node pause`)"


def summary_lines(summary: Summary) -> list[str]:
    """What this peer contributed, and what its owner can do next."""
    rounds = f"{summary.rounds} round{'s' * (summary.rounds != 1)}"
    lines = [
        f"Trained on {summary.tokens:,} {summary.unit} in {rounds}. Exchanges with other peers: {summary.exchanges_ok}, "
        f"failed: {summary.exchanges_failed}. Sent {size(summary.sent_bytes)}, received {size(summary.received_bytes)}."
    ]
    if summary.heldout_loss_start is not None and summary.heldout_loss_end is not None:
        change = f"{summary.heldout_loss_start:.3f} → {summary.heldout_loss_end:.3f}"
        lines.append(f"{summary.evaluation_set.capitalize()} loss {change} nats per {summary.loss_unit}.")
    if summary.privacy:
        lines.append(summary.privacy)
    if summary.hand_over_problem and not summary.has_missed_end:
        lines.append(f"{summary.hand_over_problem}.")
    if summary.finished and not (summary.is_approved or summary.divergence):
        lines.append(
            "The organiser has not confirmed this model, and may lack it. To submit it, keep this home, and run the "
            "same command again while the organiser runs llm-node train or llm-node bootstrap."
        )
    if summary.divergence:
        ended = "The run has ended, but it diverged" if summary.finished else "Training has diverged"
        lines.append(f"{ended}, so the model is either useless or an earlier checkpoint. {summary.divergence}.")
    elif summary.little_change:
        lines.append(summary.little_change)
    elif summary.finished and summary.stages is not None:
        has_all = "; the bootstrap node has all stages" * summary.is_approved
        lines.append(f"The run is complete. This machine has {format_ranges('stage', summary.stages)}{has_all}.")
    elif summary.finished:
        lines.append(
            "The run is complete. `llm-node generate` continues a text with the model, `llm-node export FOLDER` saves it."
        )
    elif summary.has_missed_end:
        lines.append("Thank you. The run has ended without this peer; its organiser has the final model.")
    elif not (summary.is_replaced or summary.is_out_of_quota):
        lines.append(NOT_SAVED if summary.has_failed_to_save else "Thank you. The same command continues later.")
    return lines
