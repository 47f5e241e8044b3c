"""The size of a peer's inner steps, with the learning rate and the β's that match it.

A swarm gains little if its peers take hundreds of small steps between two averages: their weights drift apart in the
noise. So a peer takes about STEPS_PER_PERIOD steps in a period, and a faster peer takes larger batches. They grow from
`inner.step_sequences` up to what suits the model, but only as far as the peer keeps AMPLE_STEPS steps in the run.
Smaller batches spend much of their time in the optimizer. So a peer takes them only if it would otherwise have fewer
than ENOUGH_STEPS steps, for example because many peers share a small dataset.

The learning rate grows with the square root of the size (arXiv 2205.10287). If the organiser has fixed a smaller size
than this peer would choose, the β's rise, so that the moment estimates still cover as many tokens.
"""

import math
from dataclasses import dataclass

from protocol.run.manifest import Manifest

STEPS_PER_PERIOD = 8
AMPLE_STEPS = 500
"""Up to this number, more steps teach a model more than larger batches do."""
ENOUGH_STEPS = 40
"""With fewer steps, even fine-tuning learns less from the same tokens (docs/decisions.md)."""
MAX_LEARNING_RATE_FACTOR = 4.0
"""The square root holds only while noise dominates the gradient."""
MAX_SMOOTHING = 5.0
"""With this, β₁ is 0.98. Higher values were not measured."""
_REFERENCE_PARAMETERS, _REFERENCE_TOKENS, _EXPONENT = 42e6, 262_144, 0.4
"""A power law through nanochat's best step sizes: 262k tokens at 42M parameters, 524k at 235M, 1M at 918M."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepSize:
    """How a peer takes its next inner step.

    Args:
        lr_factor: for `inner.lr`, which holds for steps of `inner.step_sequences`.
        smoothing: the optimizer's moment estimates cover this many times as many steps as usual; at least 1.
    """

    sequences: int
    lr_factor: float = 1.0
    smoothing: float = 1.0


def choose_step_size(manifest: Manifest, *, tokens_per_s: float, run_tokens: float) -> StepSize:
    """The step for a peer of this speed.

    Args:
        tokens_per_s: 0 if it is not measured yet.
        run_tokens: the tokens that this peer trains in the whole run; infinite if that has no end.
    """
    inner = manifest.inner
    wanted_tokens = min(tokens_per_s * manifest.period_s / STEPS_PER_PERIOD, run_tokens / AMPLE_STEPS)
    least = batch_for_enough_steps(inner.step_sequences, run_sequences=run_tokens / inner.sequence_tokens)
    wanted = min(max(round(wanted_tokens / inner.sequence_tokens), least), _suitable_sequences(manifest))
    ratio = wanted / inner.step_sequences
    if inner.steps_grow:
        return StepSize(sequences=wanted, lr_factor=min(ratio**0.5, MAX_LEARNING_RATE_FACTOR))
    return StepSize(sequences=inner.step_sequences, smoothing=min(max(ratio, 1.0), MAX_SMOOTHING))


def batch_for_enough_steps(usual: int, *, run_sequences: float) -> int:
    """The `usual` batch size in sequences, or a smaller one with which `run_sequences` give ENOUGH_STEPS steps.

    That is a power of two, which the threads of a CPU can share evenly, and at least 1.
    """
    fitting = run_sequences / ENOUGH_STEPS
    return usual if fitting >= usual else 1 << int(math.log2(max(fitting, 1.0)))


def largest_step_sequences(manifest: Manifest) -> int:
    """The most sequences that a step of this run can have."""
    return _suitable_sequences(manifest) if manifest.inner.steps_grow else manifest.inner.step_sequences


def _suitable_sequences(manifest: Manifest) -> int:
    tokens = _REFERENCE_TOKENS * math.pow(manifest.model.num_parameters / _REFERENCE_PARAMETERS, _EXPONENT)
    return max(int(tokens / manifest.inner.sequence_tokens), manifest.inner.step_sequences)
