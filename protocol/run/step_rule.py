"""The one rule for a peer's batch size, learning rate, weight decay and momentum. All functions are pure.

    recent averages ─► swarm_gains ─► Gains ─► the outer momentum, the loss check, `Swarm.lr_factor`
                                        └─► step_settings ─► StepSettings ─► the step of a full model or a stage

Peers drift apart if they take hundreds of small steps between two averages. So a faster peer takes
larger batches, as long as it keeps AMPLE_STEPS steps in the run. The batches of all peers add up, so
each peer also stays within its fraction of the critical batch size. These two limits stop at
TOKENS_PER_WIDTH, because the optimizer's step costs the same for any batch. A very large swarm
therefore exceeds the critical batch size. Peers that train adapters divide the batch of a lone peer
among them, and so keep its number of steps.

    learning rate = inner.lr × schedule × peer factor × swarm factor × loss factor

The rule is applied to each step, so it follows the peers that join and leave.
docs/contributors/decisions.md has its sources and measurements.
"""

import math
from dataclasses import dataclass

from protocol.run.manifest import InnerSpec, Manifest
from protocol.run.sizes import exchange_plan

# ---- the batch size

STEPS_PER_PERIOD = 8
"""Unless a limit applies, a peer takes this many steps in `ExchangePlan.planned_period_s`."""
AMPLE_STEPS = 500
"""Up to this number, more steps teach a model more than larger batches do."""
ENOUGH_STEPS = 40
"""With fewer steps, even fine-tuning learns less from the same tokens."""
MIN_STEPS_PER_EPOCH = 4
"""Tiny local data is trained for ten epochs, which then have ENOUGH_STEPS steps."""
TOKENS_PER_WIDTH = 6
"""Muon's step costs as much as training on about 2 tokens per unit of the model's width. With this many, it
takes a quarter of the time."""
CRITICAL_BATCH_PER_ROOT = 20.0
"""The critical batch size of a run of D tokens is this many times √D tokens. It follows the data and not the model
(arXiv 2410.21676, 2505.13738). For Muon, MuLoCo's measurements give 10 to 34 (arXiv 2505.23725)."""
ENDLESS_TOKENS_PER_PARAMETER = 20
"""A run without an end gets the critical batch size of a compute-optimal run (arXiv 2203.15556)."""
_REFERENCE_PARAMETERS, _REFERENCE_TOKENS, _EXPONENT = 42e6, 262_144, 0.4
"""A power law through nanochat's best batch sizes: 262k tokens at 42M parameters, 524k at 235M, 1M at 918M."""

# ---- the learning rate

MAX_SWARM_FACTOR = 2.0
"""In a prototype, eight peers learn no faster with 2.8."""
MAX_DRIFT_STEPS = 12.0
"""The swarm factor is at most this, divided by a peer's steps between two averages. Otherwise replicas drift too far
apart. Eight peers then learn more slowly than four."""
MAX_PEER_FACTOR = 4.0
"""The rate grows with the batch only while noise dominates the gradient. No slow peer exceeds this rate either."""
MAX_SLOWNESS = 8.0
"""Another peer counts as at most this many times as fast, and another site as at most this many times as large."""
FEW_STEPS = 128
"""In so few steps, adapters are limited by how far they can move, and not by noise. Two peers that each take half of the steps
then need twice the rate. So below this number, a run without `inner.lr_steps` applies the swarm factor a second time, at first
only in part. The default rate of a fine-tune is highest up to this number."""
MANY_STEPS = 4096
"""From FEW_STEPS to this number, the rate of a fine-tune falls with the square root of its steps."""
SMALL_BATCH_TOKENS = 288
"""Above this batch size, the rate of a fine-tune grows with its fourth root."""
MAX_FINE_TUNING_FACTOR = 2.5
"""With all factors of a swarm, no peer exceeds the rate of a short fine-tune by more than this."""
LEARNT_LOSS = 0.1
"""Below this loss in nats per token, the rate decays with the loss. Muon normalises its steps, so they would keep their size
when the gradient vanishes, and destroy what a pretrained model knew. The optimizer applies this loss factor, because only
the device knows the loss in time."""

# ---- the momentum

MOMENTUM_STEP_PER_DOUBLING = 0.06
"""The outer momentum step b is this times log₂ of the swarm's size.
It was measured with 8 peers against b = 0.3."""
FULL_MOMENTUM_STEPS = 8
"""The outer momentum needs this many inner steps between two averages for its full effect. It was measured against 1."""
MAX_SMOOTHING = 5.0
"""At this limit, β₁ is 0.98. Higher values were not measured."""
MIN_SMOOTHING = 0.5
"""In a run with few steps, gradients go stale quickly. At this limit, Muon's momentum is 0.81."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gains:
    """How a peer's training differs from that of a peer alone.

    Args:
        learning_rate: the swarm factor, from 1 to 2.
        slow_peer: a further factor for the rate, from 1 to 2.8.
        momentum_step: the multiple of the outer momentum that is added to the weights before an average.
    """

    learning_rate: float = 1.0
    slow_peer: float = 1.0
    momentum_step: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StepConditions:
    """The inputs of `step_settings` besides the manifest. The defaults are those of a new peer that trains alone.

    Args:
        tokens_per_s: this peer's speed; 0 if it is not measured yet.
        speed_fraction: that speed, divided by the speed of all trusted and verified peers.
        run_tokens: the tokens that this peer trains in the whole run; infinite if that has no end.
        schedule: warmup and decay (lr_schedule.py), times the organiser's amendment of the rate.
        local_sequences: the size of this peer's local data, which `init` does not know; 0 if it has none.
        site_ratio: see `Sites.size_ratio`.
        sequence_tokens: the length of this peer's sequences; 0 for the run's.
        fixed_sequences: above 0, this is the batch size, and no setting follows the peer's speed or the run's length.
        gradient_tokens: the tokens of the micro-batches that have visited a stage; 0 for the whole batch.
    """

    tokens_per_s: float = 0.0
    speed_fraction: float = 1.0
    run_tokens: float = math.inf
    schedule: float = 1.0
    gains: Gains = Gains()
    local_sequences: int = 0
    site_ratio: float = 1.0
    sequence_tokens: int = 0
    fixed_sequences: int = 0
    gradient_tokens: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StepSettings:
    """The batch size and the optimizer's settings for one step.

    Args:
        weight_decay: per unit of learning rate.
        smoothing: the moment estimates cover this many times as many steps as usual. AdamW ignores values below 1.
    """

    batch_sequences: int
    batch_tokens: int
    learning_rate: float
    weight_decay: float
    smoothing: float


def swarm_gains(size: float, *, slowness: float, steps_per_period: float, optimizer: str | None) -> Gains:
    """The larger updates that a swarm allows. The formulas are fitted to measurements.

    The mean of many replicas has less noise than one replica, but it moves no further. So a swarm learns faster than a
    single peer only if its peers make larger updates.

    Args:
        size, slowness: at least 1; see averaging/rule/swarm_size.py.
        steps_per_period: this peer's inner steps between two averages of a weight.
        optimizer: `inner.optimizer`; None for a user's script, which decides itself whether to raise its rate.
    """
    momentum_step = MOMENTUM_STEP_PER_DOUBLING * math.log2(size)
    if optimizer not in ("muon", None):  # AdamW learns much less if its rate is too high
        return Gains(momentum_step=momentum_step)
    drift_limit = max(MAX_DRIFT_STEPS / max(steps_per_period, 1.0), 1.0)
    return Gains(
        learning_rate=min(math.sqrt(size), MAX_SWARM_FACTOR, drift_limit),
        slow_peer=_catch_up_factor(slowness),
        momentum_step=momentum_step,
    )


def outer_momentum_fraction(num_inner_steps: int) -> float:
    """The fraction of a full outer momentum step that is taken before an average, from 0 to 1.

    It is below 1 if there are few inner steps between two averages. Otherwise the outer momentum would cover as few
    steps as the inner one, and would only raise the learning rate.
    """
    return min(num_inner_steps / FULL_MOMENTUM_STEPS, 1.0)


def step_settings(manifest: Manifest, conditions: StepConditions) -> StepSettings:
    """The settings for one step of a language model, or of one of its stages."""
    inner = manifest.inner
    gains = conditions.gains
    length = conditions.sequence_tokens or inner.sequence_tokens
    if conditions.fixed_sequences:
        sequences = preferred = conditions.fixed_sequences
        num_steps = math.inf
    else:
        own_manifest = with_sequence_tokens(manifest, length)
        preferred = _preferred_sequences(own_manifest, conditions)
        sequences = preferred if inner.steps_grow and not manifest.stages else batch_sequences(own_manifest)
        num_steps = conditions.run_tokens / (conditions.gradient_tokens or sequences * length)

    rate_factor = _fine_tuning_factor if inner.lr_steps else _peer_factor
    peer_factor = rate_factor(inner, conditions, batch_tokens=sequences * length, num_steps=num_steps)
    # The larger updates of a swarm would otherwise shrink the weights faster.
    decay_factor = 1.0 / (gains.learning_rate * (1.0 + 2.0 * gains.momentum_step))
    # With a smaller batch than preferred, the moment estimates still cover as many tokens.
    smoothing = min(max(preferred / sequences, 1.0), MAX_SMOOTHING)
    return StepSettings(
        batch_sequences=sequences,
        batch_tokens=sequences * length,
        learning_rate=inner.lr * conditions.schedule * peer_factor * gains.learning_rate,
        weight_decay=inner.weight_decay * decay_factor,
        smoothing=max(smoothing * min(num_steps / AMPLE_STEPS, 1.0), MIN_SMOOTHING),
    )


def _peer_factor(inner: InnerSpec, conditions: StepConditions, *, batch_tokens: int, num_steps: float) -> float:
    """The rate grows with the square root of the batch size (arXiv 2205.10287), and further for a peer with few tokens."""
    gains = conditions.gains
    relative_size = batch_tokens / (inner.step_sequences * inner.sequence_tokens)
    short_run = min(math.sqrt(FEW_STEPS / max(num_steps, 1.0)), gains.learning_rate) if inner.lora_rank else 1.0
    few_steps = max(gains.slow_peer, short_run)
    return min(math.pow(relative_size, 0.5) * few_steps * _catch_up_factor(conditions.site_ratio), MAX_PEER_FACTOR)


def length_factor(*, batch_tokens: float, num_steps: float) -> float:
    """The rate of a fine-tune, as a multiple of that for FEW_STEPS small batches.

    Random steps add up with the square root of their number, and a pretrained model has only so far to move.
    """
    for_steps = math.sqrt(FEW_STEPS / min(max(num_steps, FEW_STEPS), MANY_STEPS))
    return for_steps * math.pow(max(batch_tokens / SMALL_BATCH_TOKENS, 1.0), 0.25)


def _fine_tuning_factor(inner: InnerSpec, conditions: StepConditions, *, batch_tokens: int, num_steps: float) -> float:
    """Like `_peer_factor`, for a rate that follows this peer's own steps. `init` does not know those of a site or a friend."""
    gains = conditions.gains
    own = length_factor(batch_tokens=batch_tokens, num_steps=inner.lr_steps if num_steps == math.inf else num_steps)
    limit = MAX_FINE_TUNING_FACTOR * length_factor(batch_tokens=batch_tokens, num_steps=0) / gains.learning_rate
    planned = length_factor(batch_tokens=inner.step_sequences * inner.sequence_tokens, num_steps=inner.lr_steps)
    return min(own * gains.slow_peer * _catch_up_factor(conditions.site_ratio), limit) / planned


def _catch_up_factor(ratio: float) -> float:
    """The factor for the rate of a slow peer or a small site, if another one trains on `ratio` times as many tokens.

    Muon and AdamW normalise their steps, so a few examples cannot make up for their number by larger gradients. With this
    factor, a peer with smaller batches has the rate of the other one. If it takes fewer steps instead, it moves about as
    far, because random steps add up with the square root of their number.
    """
    return math.sqrt(min(ratio, MAX_SLOWNESS))


def _preferred_sequences(manifest: Manifest, conditions: StepConditions) -> int:
    """The batch size that this peer takes, unless the manifest fixes it."""
    period_tokens = conditions.tokens_per_s * exchange_plan(manifest).planned_period_s
    target_tokens = min(period_tokens / STEPS_PER_PERIOD, conditions.run_tokens / AMPLE_STEPS)
    target = round(target_tokens / manifest.inner.sequence_tokens)
    limits = [_suitable_sequences(manifest)]
    if conditions.speed_fraction < 1.0:
        limits.append(_part_of_critical_batch(manifest, conditions))
    if conditions.local_sequences:
        limits.append(max(1, conditions.local_sequences // MIN_STEPS_PER_EPOCH))
    return min(max(target, _slow_peer_sequences(manifest, conditions)), *limits)


def _slow_peer_sequences(manifest: Manifest, conditions: StepConditions) -> int:
    """`inner.step_sequences`, or fewer if several peers share a short run."""
    inner = manifest.inner
    run_tokens = conditions.run_tokens
    min_tokens: float = TOKENS_PER_WIDTH * manifest.model.hidden_size
    if inner.lora_rank and inner.lr_steps and not conditions.local_sequences:  # the optimizer's step is cheap
        min_tokens = min(conditions.speed_fraction * inner.step_sequences * inner.sequence_tokens, min_tokens)
    min_tokens = max(run_tokens / AMPLE_STEPS, min_tokens)
    usual = max(1, round(min(min_tokens / inner.sequence_tokens, inner.step_sequences)))
    if 0 < manifest.sync.total_tokens <= run_tokens:  # `init` has fitted the batch size to a peer that trains alone
        usual = inner.step_sequences
    return batch_for_enough_steps(usual, run_sequences=run_tokens / inner.sequence_tokens)


def _part_of_critical_batch(manifest: Manifest, conditions: StepConditions) -> int:
    """This peer's part in sequences, in proportion to its speed, but no less than TOKENS_PER_WIDTH allows."""
    model = manifest.model
    length = manifest.inner.sequence_tokens
    fraction = conditions.speed_fraction
    own_tokens = conditions.run_tokens
    if own_tokens == math.inf:
        own_tokens = fraction * ENDLESS_TOKENS_PER_PARAMETER * model.num_parameters
    # The swarm trains on D = own_tokens / fraction, so this root is fraction × √D.
    part_tokens = CRITICAL_BATCH_PER_ROOT * math.sqrt(fraction * own_tokens)
    return max(int(part_tokens / length), round(TOKENS_PER_WIDTH * model.hidden_size / length), 1)


def batch_for_enough_steps(usual: int, *, run_sequences: float) -> int:
    """The `usual` batch size in sequences, or a smaller one with which `run_sequences` give ENOUGH_STEPS steps.

    That is a power of two, which the threads of a CPU can share evenly, and at least 1.
    """
    fitting = run_sequences / ENOUGH_STEPS
    return usual if fitting >= usual else 1 << int(math.log2(max(fitting, 1.0)))


def batch_sequences(manifest: Manifest) -> int:
    """The batch size of a slow peer that trains alone, or of a pipeline with one peer in each stage."""
    if manifest.stages:
        return manifest.pipeline.microbatches * manifest.pipeline.microbatch_sequences
    return manifest.inner.step_sequences


def largest_batch_size(manifest: Manifest) -> int:
    """The most sequences that a batch of this run can have."""
    return _suitable_sequences(manifest) if manifest.inner.steps_grow else manifest.inner.step_sequences


def _suitable_sequences(manifest: Manifest) -> int:
    tokens = _REFERENCE_TOKENS * math.pow(manifest.model.num_parameters / _REFERENCE_PARAMETERS, _EXPONENT)
    return max(int(tokens / manifest.inner.sequence_tokens), manifest.inner.step_sequences)


def with_sequence_tokens(manifest: Manifest, sequence_tokens: int) -> Manifest:
    """A copy for planning a site's batches and memory. Its batch has about as many tokens as the run's.

    The copy is not signed, so nothing that peers must agree on may be derived from it.
    """
    inner = manifest.inner
    if sequence_tokens == inner.sequence_tokens:
        return manifest
    step_sequences = max(1, round(inner.step_sequences * inner.sequence_tokens / sequence_tokens))
    inner = inner.model_copy(update={"sequence_tokens": sequence_tokens, "step_sequences": step_sequences})
    return manifest.model_copy(update={"inner": inner})
