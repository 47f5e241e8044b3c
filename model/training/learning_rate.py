"""Computes the learning rate of a step from all its factors, with the weight decay and the β's that match it.

    learning rate = inner.lr × schedule × min(√(batch size / inner.step_sequences) × few steps × small site, 4)
                    × swarm size × loss factor

"Few steps" is the larger of two factors: that of a slow peer, and that of a short fine-tune (FEW_STEPS).
The square root is from arXiv 2205.10287. docs/log.md has the measurements behind the other factors.
"""

import math
from dataclasses import dataclass, replace

from model.training.batch_size import AMPLE_STEPS, BatchSize
from model.training.optimizer_table import INNER_OPTIMIZERS
from protocol.run.manifest import InnerSpec

MAX_BATCH_FACTOR = 4.0
"""The square root holds only while noise dominates the gradient. No slow peer exceeds this rate of the fast ones either."""
MAX_SMOOTHING = 5.0
"""With this, β₁ is 0.98. Higher values were not measured."""
MIN_SMOOTHING = 0.5
"""In a run with few steps, gradients go stale quickly. With this, Muon's momentum is 0.81."""
FEW_STEPS = 128
"""In so few steps, adapters are limited by how far they can move, and not by noise. Two peers that each take half of the steps
then need twice the rate. So below this number, the swarm's factor is applied a second time, at first only in part."""
LEARNT_LOSS = 0.1
"""Below this loss in nats per token, the rate decays with the loss. Muon normalises its steps, so they would keep their size
when the gradient vanishes, and destroy what a pretrained model knew."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RateFactors:
    """The factors that come from outside the trainer. The defaults are those of a single machine at its peak rate.

    Args:
        schedule: warmup and decay (lr_schedule.py), times the organiser's amendment of the rate.
        swarm_size, slow_peer: at least 1; see averaging/rule/swarm_size.py.
        small_site: at least 1; see `Sites.rate_factor`.
        momentum_step: the multiple of the outer momentum that is added to the weights in `ExchangePlan.planned_period_s`.
    """

    schedule: float = 1.0
    swarm_size: float = 1.0
    slow_peer: float = 1.0
    small_site: float = 1.0
    momentum_step: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StepSettings:
    """The optimizer's settings for one step.

    Args:
        weight_decay: per unit of learning rate.
        smoothing: the moment estimates cover this many times as many steps as usual. AdamW ignores values below 1.
    """

    learning_rate: float
    weight_decay: float
    smoothing: float
    batch_tokens: int


def step_settings(
    inner: InnerSpec,
    *,
    factors: RateFactors,
    batch_size: BatchSize,
    loss: float = math.nan,
    num_steps: float = math.inf,
    sequence_tokens: int = 0,
) -> StepSettings:
    """The settings for a step whose batch has this `loss`; NaN if that is unknown. This peer takes about `num_steps` in the run.

    `sequence_tokens` is given if it differs from that of `inner`. Batch sizes are compared in tokens.
    """
    batch_tokens = batch_size.sequences * (sequence_tokens or inner.sequence_tokens)
    relative_size = batch_tokens / (inner.step_sequences * inner.sequence_tokens)
    if not INNER_OPTIMIZERS[inner.optimizer].scales_lr_with_swarm:
        factors = replace(factors, swarm_size=1.0, slow_peer=1.0)
    short_run = min(math.sqrt(FEW_STEPS / max(num_steps, 1.0)), factors.swarm_size) if inner.lora_rank else 1.0
    few_steps = max(factors.slow_peer, short_run)
    batch_factor = min(relative_size**0.5 * few_steps * factors.small_site, MAX_BATCH_FACTOR)
    loss_factor = max(loss, 0.0) / LEARNT_LOSS if loss < LEARNT_LOSS else 1.0
    # The larger updates of a swarm would otherwise shrink the weights faster.
    decay_factor = 1.0 / (factors.swarm_size * (1.0 + 2.0 * factors.momentum_step))
    # With a smaller batch than preferred, the moment estimates still cover as many tokens.
    smoothing = min(max(batch_size.preferred_sequences / batch_size.sequences, 1.0), MAX_SMOOTHING)
    return StepSettings(
        learning_rate=inner.lr * factors.schedule * batch_factor * factors.swarm_size * loss_factor,
        weight_decay=inner.weight_decay * decay_factor,
        smoothing=max(smoothing * min(num_steps / AMPLE_STEPS, 1.0), MIN_SMOOTHING),
        batch_tokens=batch_tokens,
    )
