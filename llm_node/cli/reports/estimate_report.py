"""The words for an estimate: in full for `llm-node estimate`, and in short for `llm-node init`."""

import math
import textwrap
from dataclasses import replace

import numpy as np

from averaging.scaling_law import CAVEAT
from llm_node.estimate.forecast import (
    ADAPTERS_REMEDY,
    BUS_BYTES_PER_S,
    DISK_BYTES_PER_S,
    Budget,
    Outlook,
    PeerNeeds,
    expected_round_s,
    outlook,
    peer_needs,
    stage_estimate,
    suitable_tokens,
)
from llm_node.estimate.length import (
    repetition_warning,
    saturation_remedy,
    saturation_warning,
    whole_run,
)
from node.peer.little_change import FEW_STEPS
from node.swarm.missing_stages import machines_text
from node.units import count, duration, gibibytes, length_text, needed_gibibytes, rate, size, speed_text
from protocol.deadlines import DAY_S
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import AMPLE_STEPS, batch_sequences

_WIDTH = 80
_LABEL_CHARS = 12
UPLINK_SLOWDOWN = 1.5
"""`estimate` warns if unlimited uplinks would be this much faster."""
FAR_TOO_LITTLE = 0.1
"""With less than this fraction of the suitable tokens, `init` warns. Repeating data helps little after about 16 epochs
(Muennighoff et al. 2023, arXiv 2305.16264)."""


def estimate_lines(manifest: Manifest, budget: Budget, needs: PeerNeeds, result: Outlook) -> list[str]:
    """The whole estimate, for a terminal of 80 columns."""
    kind = budget.kind
    adapters = f", adapters of {count(manifest.num_trained)}" * (manifest.inner.lora_rank > 0)
    if num_quantized := manifest.initial_state.num_quantized:
        adapters += f" on a base with {count(num_quantized)} in 4 bits"
    num_active = manifest.model.num_active_parameters
    active = f" ({count(num_active)} active)" * (num_active < manifest.num_parameters)
    model = f"{count(manifest.num_parameters)} parameters{active}{adapters}"
    plan = exchange_plan(manifest)
    slices = f", each with one of {plan.num_slices} slices" * (plan.num_slices > 1)
    rows = [
        ("Model", f"{model}; rounds of {duration(expected_round_s(manifest, budget))}{slices}"),
        (
            "Peers",
            f"{budget.num_peers} × {kind.name}, uplink {rate(budget.uplink_bytes_per_s)}, {_days(budget)} online",
        ),
        ("Speed", f"{kind.flops / 1e12:.3g} TFLOPS each ({kind.source})"),
        ("Memory", _memory_text(needs)),
        *_pipeline_rows(manifest, budget, result),
        *_optimization_rows(manifest, budget, needs),
        *_need_rows(needs),
        *_outlook_rows(manifest, result),
        *(("Warning", text) for text in estimate_warnings(manifest, budget, needs, result)),
    ]
    wrapper = textwrap.TextWrapper(_WIDTH, subsequent_indent=" " * _LABEL_CHARS, break_on_hyphens=False)
    return [line for label, text in rows for line in wrapper.wrap(label.ljust(_LABEL_CHARS) + text)]


def _memory_text(needs: PeerNeeds) -> str:
    text = f"{needed_gibibytes(needs.memory_bytes)} per peer, or {needed_gibibytes(needs.saving_memory_bytes)} with --save-memory"
    usual, minimum = map(needed_gibibytes, (needs.host_bytes, needs.min_host_bytes))
    if needs.host_bytes:
        text += f", on the GPU; and {usual} of RAM"
    if minimum != usual:
        text += f", or {minimum} with more use of the disk"
    return f"{text}; `train` needs {needed_gibibytes(needs.bootstrap_memory_bytes)} more RAM than `join`"


def _pipeline_rows(manifest: Manifest, budget: Budget, result: Outlook) -> list[tuple[str, str]]:
    if result.computing_fraction is None:
        return []
    percent = _two_digits(100 * result.computing_fraction)
    speed = f"{speed_text(result.tokens_per_s)} tokens/s; a peer computes about {percent} % of the time"
    machines = machines_text(stage_estimate(manifest, budget.kind).offer)
    return [("Stages", f"all {len(manifest.parts)} need {machines}"), ("Pipeline", speed)]


def _optimization_rows(manifest: Manifest, budget: Budget, needs: PeerNeeds) -> list[tuple[str, str]]:
    cost = needs.cost
    if cost is None or not needs.fits or not (names := cost.optimizations.names()):
        return []
    memory_bytes = budget.kind.memory_bytes
    text = f"with {gibibytes(memory_bytes) if memory_bytes else '--save-memory'}, a peer uses {', '.join(names)}"
    if cost.slowdown > 1:
        text += f"; a step takes {cost.slowdown:.1f} times as long (calculated, and {'' if memory_bytes else 'not '}counted below)"
    if not cost.read_bytes:
        return [("Trade-off", text)]
    streaming = (
        f"{cost.optimizations.num_streamed_layers} of {manifest.model.num_layers} layers; a micro-batch of "
        f"{cost.micro_batch_size * manifest.inner.sequence_tokens:,} tokens computes for {_two_digits(cost.computing_s)} s "
    )
    if cost.optimizations.offloading:
        streaming += (
            f"and meanwhile copies {size(cost.read_bytes)}, in {_two_digits(cost.reading_s)} s at {size(BUS_BYTES_PER_S)}/s; "
            f"the optimizer's copies add {_two_digits(cost.step_copies_s)} s to each step"
        )
    else:
        streaming += (
            f"and meanwhile reads {size(cost.read_bytes)}, in {_two_digits(cost.reading_s)} s from an NVMe disk with "
            f"{size(DISK_BYTES_PER_S)}/s; reading limits the speed below {size(cost.read_bytes / cost.computing_s)}/s"
        )
    return [("Trade-off", text), ("Streaming", streaming)]


def _need_rows(needs: PeerNeeds) -> list[tuple[str, str]]:
    uplink = f"needs an uplink of {rate(needs.min_uplink_bytes_per_s)}"
    return [
        ("Disk", f"up to {size(needs.disk_bytes)}; download at the start about {size(needs.download_bytes)}"),
        ("Traffic", f"up to {size(needs.daily_traffic_bytes)} a day each way; {uplink}"),
    ]


def _two_digits(number: float) -> str:
    """Without an exponent: 100, 2.9, 0.000012."""
    return np.format_float_positional(number, precision=2, fractional=False, trim="-")


def _outlook_rows(manifest: Manifest, result: Outlook) -> list[tuple[str, str]]:
    tokens = f"{count(result.tokens)} in all"
    if not manifest.is_fine_tuning:
        tokens += f"; about {count(result.suitable_tokens)} suit a model of this size"
    unit = "peer" if result.computing_fraction is None else "pipeline"
    speedup = "none, because the peers do not average"
    if result.speedup > 1:
        speedup = (
            f"{result.speedup:.1f} times as fast as one {unit}, with {count(result.num_averages)} averages of each weight "
            f"({CAVEAT}; other runs may differ a lot)"
        )
    rows = [("Tokens", tokens), ("Speed-up", speedup)]
    if result.best_num_parameters is None:
        return rows
    fit = "Chinchilla's corrected fit, arXiv 2404.10102" + ", extrapolated" * result.is_best_size_extrapolated
    best = f"{count(result.best_num_parameters)} parameters, nearest preset {result.best_preset}"
    return [*rows, ("Best size", f"{best}, for training from scratch with this budget ({fit})")]


def estimate_warnings(manifest: Manifest, budget: Budget, needs: PeerNeeds, result: Outlook) -> list[str]:
    """What stands in the way of this run, each with its remedy."""
    warnings = []
    memory_bytes = budget.kind.memory_bytes or 0
    if not needs.fits:
        warnings.append(f"the model does not fit into {gibibytes(memory_bytes)}; {_memory_remedy(manifest)}")
    plan = exchange_plan(manifest)
    num_partners = min(plan.num_partners, max(0, budget.num_peers // len(manifest.parts) - 1))
    if budget.uplink_bytes_per_s * manifest.sync.planned_round_s < num_partners * plan.payload_bytes:
        remedy = f"use --set sync.uplink_mbit={8e-6 * budget.uplink_bytes_per_s:g}"
        warnings.append(f"the uplink is too slow to serve all partners in every round; {remedy}")
    if outlook(manifest, replace(budget, uplink_bytes_per_s=1e12)).tokens > UPLINK_SLOWDOWN * result.tokens:
        remedy = "only faster uplinks help much" if manifest.pipeline.codec == "q4" else "use --set pipeline.codec=q4"
        warnings.append(f"the stages wait for the uplink; {remedy}")
    if not manifest.is_fine_tuning and result.tokens < FAR_TOO_LITTLE * result.suitable_tokens:
        warnings.append("the budget is far too small for this model; use a smaller one, or more peers or days")
    if remedy := saturation_remedy(manifest, budget):
        warnings.append(f"further volunteers add little, because the run is too short for these peers; {remedy}")
    return warnings


def _memory_remedy(manifest: Manifest) -> str:
    if not manifest.inner.lora_rank:
        return f"use a smaller one, {'--lora 16, ' * manifest.is_fine_tuning}or more --stages and --peers"
    return ADAPTERS_REMEDY


def steps_lines(manifest: Manifest) -> list[str]:
    """The steps that a run is expected to have, and their settings."""
    inner = manifest.inner
    batch = batch_sequences(manifest)
    alone = outlook(manifest, Budget(num_peers=1))
    tokens = manifest.sync.total_tokens or alone.tokens_per_s * (manifest.sync.total_s or DAY_S)
    num_steps = math.ceil(tokens / (batch * inner.sequence_tokens))
    where = (
        "on one peer"
        if manifest.sync.total_tokens
        else "on a small CPU"
        if manifest.sync.total_s
        else "a day on a small CPU"
    )
    may_grow = inner.steps_grow and alone.computing_fraction is None and num_steps > AMPLE_STEPS
    lines = [
        f"Steps: about {num_steps:,} {where}, with batches of {batch} × {inner.sequence_tokens:,} tokens and a warmup of "
        f"{inner.warmup_steps}" + "; a fast peer takes larger batches" * may_grow,
        f"Optimizer {inner.optimizer}, learning rate {inner.lr:g} (change with --set inner.optimizer=… --set inner.lr=…)",
    ]
    if manifest.sync.total_epochs:
        lines[0] = f"Steps: each site fits its batches to its data, in sequences of {inner.sequence_tokens:,} tokens"
    if manifest.sync.total_tokens and num_steps < FEW_STEPS:
        lines.append(
            "Too few steps: the loss may fall, but the answers need more; raise --epochs or --tokens, or add more --data"
        )
    return lines


def _default_budget(manifest: Manifest) -> Budget:
    return whole_run(manifest, Budget(uplink_bytes_per_s=manifest.sync.uplink_bytes_per_s))


def short_estimate_lines(manifest: Manifest) -> list[str]:
    """Two lines for the default peers, and a warning if the run is too short for them."""
    budget = _default_budget(manifest)
    needs = peer_needs(manifest, budget)
    result = outlook(manifest, budget)
    memory = f"{needed_gibibytes(needs.memory_bytes)} of memory"
    how = "with layer streaming" if needs.cost and needs.cost.read_bytes else "at least"
    memory += f" ({needed_gibibytes(needs.saving_memory_bytes)} {how})"
    trained = "these " if manifest.sync.total_tokens else "up to "
    trained += f"{count(result.tokens)} tokens in {_days(budget)}"
    return [
        f"Each of {budget.num_peers} peers needs about {memory} and an uplink of {rate(needs.min_uplink_bytes_per_s)}",
        f"{budget.num_peers} small CPUs may train {trained}; see `llm-node estimate --help`",
        *filter(None, [saturation_warning(manifest, budget)]),
    ]


def data_warnings(manifest: Manifest, *, source_epochs: float = 1.0) -> list[str]:
    """Warnings if there is too little data for the model or the length. See `repetition_warning` for the argument."""
    lines = []
    tokens = manifest.train_tokens
    suitable = suitable_tokens(manifest.num_parameters)
    if not manifest.is_fine_tuning and 0 < tokens < FAR_TOO_LITTLE * suitable:
        remedy = "train on more tokens" if 0 < manifest.sync.total_tokens < tokens else "add more --data"
        lines.append(f"Far too little data: {count(tokens)} tokens, but {count(suitable)} suit this model; {remedy}")
    if repetition := repetition_warning(manifest, _default_budget(manifest), source_epochs=source_epochs):
        lines.append(repetition)
    return lines


def _days(budget: Budget) -> str:
    return length_text(budget.days * DAY_S)
