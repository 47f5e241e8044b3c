"""Chooses a peer's batch size.

A swarm gains little if its peers train on hundreds of small batches between two averages: their weights drift apart in the
noise. So a peer takes about STEPS_PER_PERIOD steps in `ExchangePlan.planned_period_s`, and a faster peer takes larger
batches. They grow from `inner.step_sequences` up to what suits the model, but only as far as the peer keeps AMPLE_STEPS
steps in the run. If many peers share a short run, batches shrink for the same reason. But the optimizer's step costs the
same for any batch. So a batch is smaller than TOKENS_PER_WIDTH allows only if the peer would otherwise have fewer than
ENOUGH_STEPS steps. The size is chosen for each step, so it follows the peers that join and leave.
"""

import math
from dataclasses import dataclass
from typing import Self

from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

STEPS_PER_PERIOD = 8
AMPLE_STEPS = 500
"""Up to this number, more steps teach a model more than larger batches do."""
ENOUGH_STEPS = 40
"""With fewer steps, even fine-tuning learns less from the same tokens (docs/log.md)."""
MIN_STEPS_PER_EPOCH = 4
"""With these, the ten epochs that suit tiny local data have ENOUGH_STEPS."""
TOKENS_PER_WIDTH = 6
"""Muon's step costs as much as training on about 2 tokens per unit of the model's width. With this many, it
takes a quarter of the time."""
_REFERENCE_PARAMETERS, _REFERENCE_TOKENS, _EXPONENT = 42e6, 262_144, 0.4
"""A power law through nanochat's best batch sizes: 262k tokens at 42M parameters, 524k at 235M, 1M at 918M."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchSize:
    """The batch of a peer's next step.

    Args:
        preferred_sequences: what suits this peer. It differs from `sequences` if the organiser has fixed the batch size.
    """

    sequences: int
    preferred_sequences: int

    @classmethod
    def of(cls, sequences: int) -> Self:
        """A batch size that suits this peer."""
        return cls(sequences=sequences, preferred_sequences=sequences)


def choose_batch_size(
    manifest: Manifest, *, tokens_per_s: float, run_tokens: float, local_sequences: int = 0
) -> BatchSize:
    """The batch size for a peer of this speed.

    Args:
        tokens_per_s: 0 if it is not measured yet.
        run_tokens: the tokens that this peer trains in the whole run; infinite if that has no end.
        local_sequences: the size of its local data, which `init` does not know; 0 if it has none.
    """
    inner = manifest.inner
    target_tokens = min(
        tokens_per_s * exchange_plan(manifest).planned_period_s / STEPS_PER_PERIOD, run_tokens / AMPLE_STEPS
    )
    min_tokens = max(run_tokens / AMPLE_STEPS, TOKENS_PER_WIDTH * manifest.model.hidden_size)
    usual = max(1, round(min(min_tokens / inner.sequence_tokens, inner.step_sequences)))
    if 0 < manifest.sync.total_tokens <= run_tokens:  # `init` has fitted the batch size to a peer that trains alone
        usual = inner.step_sequences
    minimum = batch_for_enough_steps(usual, run_sequences=run_tokens / inner.sequence_tokens)
    preferred = min(max(round(target_tokens / inner.sequence_tokens), minimum), _suitable_sequences(manifest))
    if local_sequences:
        preferred = min(preferred, max(1, local_sequences // MIN_STEPS_PER_EPOCH))
    return BatchSize(sequences=preferred if inner.steps_grow else inner.step_sequences, preferred_sequences=preferred)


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
