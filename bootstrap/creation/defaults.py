"""The default settings of a new run, which depend on the size of its model and on its length."""

import math
from collections.abc import Collection, Mapping
from typing import Any

from averaging.config import DEFAULT_CONFIG, PaceConfig
from averaging.pace import initial_round_s, shortest_round_s
from model.architectures.presets import PRESETS
from model.data.mixing import MAX_EPOCHS
from model.training.lr_schedule import MAX_WARMUP_FRACTION
from model.training.optimizer_table import DEFAULT_OPTIMIZER, FULL_FINE_TUNING_OPTIMIZER, INNER_OPTIMIZERS
from node.pipeline.defaults import pipeline_defaults
from protocol.errors import UserError
from protocol.run.kinds import manifest_from_fields
from protocol.run.manifest import MAX_TOTAL_S, InnerSpec, Manifest, ModelSpec, TransformersSpec
from protocol.run.sizes import exchange_plan, num_trained_per_peer
from protocol.run.step_rule import (
    ENOUGH_STEPS,
    FEW_STEPS,
    MANY_STEPS,
    STEPS_PER_PERIOD,
    batch_for_enough_steps,
    batch_sequences,
    largest_batch_size,
    length_factor,
)

MAX_PIPELINE_MOMENTUM = 0.5
"""With a higher outer momentum, DiLoCo and NoLoCo may overshoot. Stages are backed up too rarely to undo that."""
NARROWEST_WIDTH = 96
"""Narrower models get the learning rate of this width. docs/contributors/decisions.md says where each rate comes from."""
CONTINUED_TRAINING_FACTOR = 1 / 5
"""Factor of the learning rate, if a run continues from the export of one of our runs from scratch."""
FINE_TUNING_RATE = 8e-5
"""For a short run that trains all weights of SmolLM2-135M."""
DPO_FACTOR = 0.1
"""DPO needs about a tenth of the rate of supervised fine-tuning. That is the ratio which trl advises for adapters.
A run with fewer than FEW_STEPS gets more, so that it can move as far."""
MEASURED_WIDTHS = 576, 2048
"""Between these, the rate falls with the square root of the width. Above them it falls with the width itself, which is safer."""
STEP_TOKENS = {"1m": 2048, "3m": 4096, "10m": 8192, "25m": 8192, "50m": 16_384}
"""The batch size of a slow peer in a long run, in tokens. With fewer, Muon would take much of the time: it costs
as much as training on 2 · width tokens."""
MAX_STEP_TOKENS = 32_768
FINE_TUNING_STEP_TOKENS = 8192
"""The batch size of runs that continue from pretrained weights. On slow CPUs, a larger batch would take ten
minutes and more."""
BATCH_PER_ROOT = 2.0
"""A run of n tokens has batches of at most about this many times √n tokens: 256 for 16,000, and 8,192 for 16 million."""


def with_pace(draft: Manifest, *, fixed: Collection[str], config: PaceConfig = DEFAULT_CONFIG.pace) -> Manifest:
    """A copy with the limit and the first length of its rounds. `fixed` names the settings that the organiser has given.

    NoLoCo and DiLoCo keep fixed rounds and their papers' hyperparameters only in a long run, whose rounds the automatic
    pace would not shorten. Hyperparameters are replaced together or not at all, because a mixture can be unstable.
    A pipeline counts as a short run.
    """

    def with_defaults(manifest: Manifest, **values: object) -> Manifest:
        unset = {name: value for name, value in values.items() if f"sync.{name}" not in fixed}
        return manifest.model_copy(update={"sync": manifest.sync.model_copy(update=unset)})

    method = draft.sync.outer_method
    is_short = _num_planned_periods(draft) < config.max_periods
    if (is_short or draft.stages) and method.short_run and not draft.sync.outer:
        draft = with_defaults(draft, outer=dict(method.short_run))
    if draft.stages or not exchange_plan(draft).num_partners:  # activations would falsify the measured uplinks
        return draft
    if (shortest_s := shortest_round_s(draft, config)) < draft.sync.planned_round_s:
        draft = with_defaults(draft, min_round_s=shortest_s)
    if "sync.planned_round_s" in fixed or not (method.is_adaptive or is_short):
        return draft
    run_s = draft.sync.total_s
    first_s = initial_round_s(draft, uplink_bytes_per_s=draft.sync.uplink_bytes_per_s, run_s=run_s, config=config)
    return with_defaults(draft, first_round_s=first_s, pace_adapts=True)


def check_outer_momentum(draft: Manifest) -> None:
    """Raise UserError if the organiser has chosen hyperparameters with which a pipeline may overshoot."""
    sync = draft.sync
    momentum = {**sync.outer_method.defaults, **sync.outer}.get("momentum", 0.0)
    if draft.stages and sync.outer and sync.outer_method.short_run and momentum > MAX_PIPELINE_MOMENTUM:
        raise UserError(
            f"{sync.outer_optimizer} may overshoot with a momentum of {momentum:g}, which a run with stages cannot undo; "
            f"remove the settings of sync.outer, or use --set sync.outer.momentum={MAX_PIPELINE_MOMENTUM:g} or less"
        )


def _num_planned_periods(draft: Manifest) -> float:
    """The run's length in planned periods. Tokens count as for a fast peer, since a short run's settings are the safer ones."""
    sync = draft.sync
    if sync.total_epochs:  # only the sites know the size of their data
        return 0.0
    if not sync.total_tokens:
        return (sync.total_s or math.inf) / exchange_plan(draft).planned_period_s
    if draft.kind == "custom":  # only the scripts know their batch size
        return 0.0
    return sync.total_tokens / (STEPS_PER_PERIOD * largest_batch_size(draft) * draft.sequence_tokens)


def snapshot_interval_s(draft: Manifest) -> float:
    """The time between two snapshots. Sending one to three other peers may take a quarter of this time.

    With stages, a machine is assumed to send at least a third of the model.
    """
    sending_s = 3 * 4 * max(num_trained_per_peer(draft), draft.num_trained / 3) / draft.sync.uplink_bytes_per_s
    round_s = draft.sync.planned_round_s
    return min(max(4, math.ceil(4 * sending_s / round_s)) * round_s, float(MAX_TOTAL_S))


def inner_spec(
    model: ModelSpec | TransformersSpec, changes: dict[str, Any], *, is_pretrained: bool, is_own: bool = False
) -> InnerSpec:
    """The training settings that suit the model, with the organiser's changes.

    Args:
        is_own: the weights come from one of our runs from scratch. Unless adapters are trained, pre-training goes on.
    """
    preset = nearest_preset(model.num_parameters)
    has_adapters = bool(changes.get("lora_rank"))
    is_fine_tuning = is_pretrained and (has_adapters or not is_own)
    default = FULL_FINE_TUNING_OPTIMIZER if is_fine_tuning and not has_adapters else DEFAULT_OPTIMIZER
    # `InnerSpec` refuses an unknown name below.
    optimizer = INNER_OPTIMIZERS.get(str(changes.get("optimizer")), INNER_OPTIMIZERS[default])
    rate = optimizer.lr_times_width / max(model.hidden_size, NARROWEST_WIDTH)
    rate *= CONTINUED_TRAINING_FACTOR if is_own else 1.0
    settings: dict[str, Any] = {
        "lr": float(f"{rate:.2g}"),
        "optimizer": default,
        "warmup_steps": optimizer.warmup_steps,
        "steps_grow": "step_sequences" not in changes,
        "sequence_tokens": min(model.max_sequence_tokens, 1024),
    } | changes
    if isinstance(settings["sequence_tokens"], int):
        step_tokens = FINE_TUNING_STEP_TOKENS if is_fine_tuning else STEP_TOKENS.get(preset, MAX_STEP_TOKENS)
        settings.setdefault("step_sequences", max(1, step_tokens // max(settings["sequence_tokens"], 1)))
    inner = InnerSpec(**settings)
    if not is_fine_tuning or "lr" in changes:
        return inner
    num_steps = inner.lr_steps if "lr_steps" in changes else MANY_STEPS
    return inner.model_copy(update={"lr": _fine_tuning_rate(model, inner, num_steps=num_steps), "lr_steps": num_steps})


def _fine_tuning_rate(model: ModelSpec | TransformersSpec, inner: InnerSpec, *, num_steps: int) -> float:
    """The default rate of one peer that takes this many steps."""
    narrowest, widest = MEASURED_WIDTHS
    width = max(model.hidden_size, narrowest)
    rate = FINE_TUNING_RATE * math.sqrt(narrowest / width * min(widest / width, 1.0))
    if inner.lora_rank:
        optimizer = INNER_OPTIMIZERS[inner.optimizer]
        rate *= optimizer.adapter_lr_factor * optimizer.rank_factor(inner.lora_rank)
    if inner.dpo_beta:
        rate *= DPO_FACTOR * FEW_STEPS / min(max(num_steps, ENOUGH_STEPS), FEW_STEPS)
    rate *= length_factor(batch_tokens=inner.step_sequences * inner.sequence_tokens, num_steps=num_steps)
    return float(f"{rate:.2g}")


def fit_to_length(manifest: Manifest, *, fixed: Collection[str], own_tokens: int = 0) -> Manifest:
    """Lower batch size and warmup for a short run, so that one peer gets enough steps, and fit a fine-tune's rate to those.

    Args:
        manifest: with its data, its length and the settings of `inner_spec`.
        fixed: the settings that the organiser has chosen, such as "inner.lr". They stay.
        own_tokens: the size of the organiser's local data, if known.
    """
    total_tokens = manifest.sync.total_tokens or manifest.sync.total_epochs * own_tokens
    if manifest.has_local_data and not total_tokens:  # peers adapt their batches to their data
        return manifest
    run_tokens = total_tokens or MAX_EPOCHS * manifest.train_tokens
    inner = manifest.inner
    run_sequences = run_tokens / inner.sequence_tokens
    batch_size = 1 << round(math.log2(max(BATCH_PER_ROOT * math.sqrt(run_tokens) / inner.sequence_tokens, 1)))
    if manifest.has_local_data:  # peers with --noise need large batches, so these shrink only for enough steps
        batch_size = inner.step_sequences
    batch_size = batch_for_enough_steps(batch_size, run_sequences=run_sequences)
    manifest = _with_settings(manifest, {"inner.step_sequences": min(batch_size, inner.step_sequences)}, fixed=fixed)
    manifest = with_microbatches(manifest, fixed=fixed, run_tokens=run_tokens)
    batch = batch_sequences(manifest)
    schedule: dict[str, float] = {}
    if inner.lr_steps and "inner.lr_steps" not in fixed:
        num_steps = min(math.ceil(run_sequences / manifest.inner.step_sequences), MANY_STEPS)
        schedule["inner.lr_steps"] = num_steps
        schedule["inner.lr"] = _fine_tuning_rate(manifest.model, manifest.inner, num_steps=num_steps)
    if total_tokens:
        schedule["inner.warmup_steps"] = min(inner.warmup_steps, int(MAX_WARMUP_FRACTION * run_sequences / batch))
    return _with_settings(manifest, schedule, fixed=fixed)


def with_microbatches(manifest: Manifest, *, fixed: Collection[str], run_tokens: float = 0.0) -> Manifest:
    """A copy with the `pipeline_defaults`."""
    return _with_settings(manifest, pipeline_defaults(manifest, fixed=fixed, run_tokens=run_tokens), fixed=fixed)


def _with_settings(manifest: Manifest, settings: Mapping[str, float], *, fixed: Collection[str]) -> Manifest:
    fields = manifest.model_dump()
    for name, value in settings.items():
        if name not in fixed:
            section, field = name.split(".")
            fields[section][field] = value
    return manifest_from_fields(fields)


def with_chosen_context(model: ModelSpec, overrides: dict[str, Any]) -> tuple[ModelSpec, dict[str, Any]]:
    """Shape and settings for a run that continues from one of our own exports.

    Such a model was trained on sequences as long as its context, so that is the default length. Setting either length raises both,
    because rotary positions need no new weights.
    """
    overrides = dict(overrides)
    context = overrides.pop("model.max_sequence_tokens", model.max_sequence_tokens)
    length = overrides.setdefault("inner.sequence_tokens", context)
    if isinstance(length, int) and isinstance(context, int):  # other values are refused with their usual errors
        context = max(context, length)
    return ModelSpec(**model.model_dump() | {"max_sequence_tokens": context}), overrides


def nearest_preset(num_parameters: float) -> str:
    """The preset whose number of parameters is closest by ratio."""

    def distance(name: str) -> float:
        return abs(math.log(PRESETS[name].num_parameters / num_parameters))

    return min(PRESETS, key=distance)
