"""The sequence length that conversations need, and how far a site may raise it.

A run on local data has short sequences, so that small sites get enough steps. A site with longer
conversations uses longer sequences for its own data. Peers exchange only weights and token counts,
so they need not agree on the length.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from protocol.run.manifest import Manifest

MAX_CHOSEN_SEQUENCE_TOKENS = 4096
"""Longer conversations are divided into windows. A sequence exceeds this only for an answer that fits in no other way."""
LENGTH_MULTIPLE = 16
_OUTLIER_FACTOR = 1.5
_ASK_ORGANISER = "ask the organiser for a run with a higher --set inner.sequence_tokens"


class LengthLimit(NamedTuple):
    """The longest sequence that a site may use. `advice` has the cause and the remedy, for longer conversations."""

    num_tokens: int
    advice: str


def length_limit(manifest: Manifest, *, has_noise: bool = False, affordable_tokens: int = 0) -> LengthLimit:
    """The limit of a site. It is at least the run's length.

    Args:
        has_noise: ε does not cover a length that depends on the data, so such a site keeps the run's.
        affordable_tokens: the longest sequence that fits into its memory; 0 for any.
    """
    context = manifest.model.max_sequence_tokens
    if has_noise and manifest.sequence_tokens < context:
        advice = f"with --noise the length cannot follow your data, so shorten them, or {_ASK_ORGANISER}"
        return LengthLimit(manifest.sequence_tokens, advice)
    if 0 < affordable_tokens < context:
        advice = "longer sequences do not fit into the free memory, so shorten them, or join again with more memory"
        return LengthLimit(affordable_tokens, advice)
    return LengthLimit(context, "that is the model's whole context, so shorten them")


def length_to_fit(num_tokens: int) -> int:
    """The sequence length for a conversation. A sequence holds one more token, which is only predicted."""
    return LENGTH_MULTIPLE * math.ceil((num_tokens - 1) / LENGTH_MULTIPLE)


def without_outliers(lengths: Sequence[int]) -> list[int]:
    """An outlier is among the longest hundredth, and much longer than all the rest. It is divided into windows if it can be."""
    ordered = sorted(lengths, reverse=True)
    return [length for length in ordered if length <= _OUTLIER_FACTOR * ordered[len(ordered) // 100]]
