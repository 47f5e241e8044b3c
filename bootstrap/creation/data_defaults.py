"""The defaults of a new run that follow from its data: the held-out size, the sequence length and the sample size.

All functions are pure. Fixed sizes would refuse a file of 91 conversations, and hold out half of one with 300.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from model.data.dataset import HELDOUT_FRACTION
from model.data.packing import best_fit
from model.data.sequence_length import LENGTH_MULTIPLE, MAX_CHOSEN_SEQUENCE_TOKENS, length_to_fit, without_outliers
from protocol.run.step_rule import ENOUGH_STEPS

HELDOUT_TOKENS = 8192
"""The size of the public held-out set, and of the private one, if the data is large."""
HELDOUT_RUN_FRACTION = 1 / 64
"""The public set has at most this fraction of the run's tokens. Six evaluations then add under 5 % to the computation."""
MIN_HELDOUT_TOKENS = 512
MIN_PRIVATE_TOKENS = 2048
MIN_HELDOUT_CONVERSATIONS = 8
"""The limit for short runs does not shrink a set below these sizes."""
HELDOUT_PAIRS = 64
"""With DPO, the sets grow to this many pairs, because each pair gives only one loss. They stay under a tenth of the data."""
MAX_PAIR_TOKENS = 1 << 16
NUM_SEQUENCES = 512
"""Small data is divided into about this many sequences, so that the run has enough steps."""
NUM_SEQUENCES_FROM_SCRATCH = 2048
"""A young model gains more from several passages in a batch than from a long context."""
MIN_SEQUENCE_TOKENS = 128
MIN_CONTEXT_TOKENS = 256
"""For a model that is trained from scratch, whose context is the sequence length."""
USUAL_SEQUENCE_TOKENS = 1024
LOCAL_CONTEXT_TOKENS = 1024
"""In a run on local conversations, our own models get at least this context, so that sites can use longer sequences."""
MIN_SAMPLE_TOKENS = 1 << 18
"""A sample of this size still gives both held-out sets their full size."""
MIN_SOURCE_SAMPLE_TOKENS = 1 << 15
"""The smallest sample of a source with a low weight. The size of a smaller sample would vary too much."""
_SAMPLE_MARGIN = 1.5
_LOCAL_LENGTH_MARGIN = 2
_HARMLESS_PADDING = 0.05
_PADDING_PER_DOUBLING = 0.1
"""Twice or half the intended length is chosen only if that lowers the fraction of padding by this much."""


class HeldoutSize(NamedTuple):
    """The tokens of the held-out set that all peers get, and of the one that stays with the organiser."""

    public_tokens: int
    private_tokens: int


def choose_heldout_size(data_tokens: int) -> HeldoutSize:
    """The held-out sets for data of this size. There is a private set only if both can have their full size."""
    available = max(1, int(HELDOUT_FRACTION * data_tokens))
    return HeldoutSize(min(available, HELDOUT_TOKENS), HELDOUT_TOKENS if available >= 2 * HELDOUT_TOKENS else 0)


def affordable_heldout_tokens(run_tokens: float) -> int:
    """The largest public held-out set with which a run of this length can afford a curve."""
    return int(min(max(HELDOUT_RUN_FRACTION * run_tokens, MIN_HELDOUT_TOKENS), HELDOUT_TOKENS))


def choose_sample_tokens(run_tokens: float, *, heldout_tokens: int = 0) -> float:
    """The tokens to prepare for a run of this length. The margin covers duplicates and errors of the estimate."""
    return max(_SAMPLE_MARGIN * (run_tokens + 4 * (heldout_tokens or HELDOUT_TOKENS)), MIN_SAMPLE_TOKENS)


def choose_sequence_tokens(
    num_tokens: float,
    *,
    context_tokens: int,
    is_from_scratch: bool = False,
    earlier_tokens: int = 0,
    conversation_tokens: Sequence[Sequence[int]] = (),
) -> int:
    """The sequence length that suits most of a run's data. `length_for_longest` raises it for the rest.

    Args:
        num_tokens: the tokens of the data, or those of the run if they are fewer.
        context_tokens: the longest sequence that the model allows.
        earlier_tokens: the length of the run that this one continues. It stays if the conversations fit.
        conversation_tokens: for each source, the lengths of its conversations, or of a fair sample of them.
    """
    max_length = min(context_tokens, MAX_CHOSEN_SEQUENCE_TOKENS)
    min_length = MIN_CONTEXT_TOKENS if is_from_scratch else MIN_SEQUENCE_TOKENS
    num_sequences = NUM_SEQUENCES_FROM_SCRATCH if is_from_scratch else NUM_SEQUENCES
    intended = 1 << round(math.log2(min(max(num_tokens / num_sequences, min_length), USUAL_SEQUENCE_TOKENS)))
    # A sequence holds one token more than its length, because the last token is only predicted.
    lengths = [
        length for source in conversation_tokens for length in without_outliers(source) if length <= max_length + 1
    ]
    if earlier_tokens and max(lengths, default=0) <= earlier_tokens + 1:
        return earlier_tokens
    min_length = max(min_length, length_to_fit(max(lengths, default=0)))
    intended = min(max(intended, min_length), max_length)
    if padding_fraction(lengths, intended) <= _HARMLESS_PADDING:
        return intended

    def cost(length: int) -> float:
        distance = abs(math.log2(length / intended))
        return max(padding_fraction(lengths, length), _HARMLESS_PADDING) + _PADDING_PER_DOUBLING * distance

    nearby = [
        length
        for length in range(min_length, max_length + 1, LENGTH_MULTIPLE)
        if intended / 2 <= length <= 2 * intended
    ]
    return min([intended, *nearby], key=cost)


def length_for_longest(sequence_tokens: int, *, longest_tokens: int, context_tokens: int) -> int:
    """The sequence length, raised if the longest sample of a conversation needs that. Otherwise an answer would be dropped."""
    is_enough = longest_tokens <= sequence_tokens + 1
    return sequence_tokens if is_enough else max(min(length_to_fit(longest_tokens), context_tokens), sequence_tokens)


def local_sequence_tokens(run_tokens: float) -> int:
    """The volunteers' data is not known, so sequences are shorter than usual only if the run would have too few steps."""
    return 1 << int(math.log2(min(max(run_tokens / ENOUGH_STEPS, MIN_SEQUENCE_TOKENS), USUAL_SEQUENCE_TOKENS)))


def length_with_margin(conversation_tokens: Sequence[Sequence[int]]) -> int:
    """The least length of a run on local data, from the organiser's conversations in each source.

    The margin is for sites with --noise, which cannot choose a length of their own.
    """
    longest = max((length for source in conversation_tokens for length in without_outliers(source)), default=0)
    return min(length_to_fit(_LOCAL_LENGTH_MARGIN * longest), USUAL_SEQUENCE_TOKENS)


def padding_fraction(lengths: Sequence[int], sequence_tokens: int) -> float:
    """The fraction of padding if conversations of these lengths are packed. The last, partly filled sequence is ignored."""
    rows = best_fit(lengths, sequence_tokens + 1)[:-1]
    num_used = sum(lengths[index] for row in rows for index in row)
    return 1 - num_used / (len(rows) * (sequence_tokens + 1)) if rows else 0.0
