"""Prepares the data of a run whose model must learn every example, such as a list of facts.

Such a run holds nothing out. A sample of its training data takes the place of the held-out set, so
the checks of partners and checkpoints work as in any other run. The loss on that sample keeps
falling while the model overfits, so the run ends with its last weights.
"""

from collections.abc import Sequence

import numpy as np

from bootstrap.creation.data_defaults import choose_heldout_size
from bootstrap.creation.heldout_set import HeldoutPart
from model.data.dataset import MIN_EXAMPLES_TO_HOLD_OUT
from model.data.packing import has_conversations
from model.data.shards import boundary, decode_tokens
from model.data.token_counts import TokenCounts
from model.data.token_file import TokenFile
from protocol.run.manifest import Manifest

MAX_DEFAULT_TOKENS = 4096
"""Larger data is memorized only on request, because the additional epochs would take a CPU too long."""
MAX_ADVISED_TOKENS = 200_000
"""The report names `--memorize` for fine-tuning data of up to this size."""
_MIN_SAMPLE_TOKENS = 2048


def is_too_small_to_hold_out(counts: Sequence[TokenCounts]) -> bool:
    """Whether these sources are so few short conversations that they are memorized by default."""
    return (
        all(source.is_chat for source in counts)
        and sum(source.num_conversations for source in counts) < MIN_EXAMPLES_TO_HOLD_OUT
        and sum(source.num_tokens for source in counts) <= MAX_DEFAULT_TOKENS
    )


def training_sample(file: TokenFile, draft: Manifest, *, train_tokens: int) -> HeldoutPart:
    """The examples on which the model is measured. The file must have its training chunks."""
    window_tokens = draft.inner.sequence_tokens + 1
    missing = max(choose_heldout_size(train_tokens).public_tokens, _MIN_SAMPLE_TOKENS, window_tokens)
    parts = []
    for chunk in file.shuffled_chunks():
        if missing <= 0:
            break
        part = file.first_samples(chunk, missing) if chunk.is_conversation else chunk.first(window_tokens)
        parts.append(part)
        missing -= part.num_tokens
    tokens = _extend(b"".join(map(file.read, parts)), draft, text_tokens=0)
    return HeldoutPart([], tokens, question_lines=[*map(file.question_line, parts)])


def complete_shard(shard: bytes, draft: Manifest) -> bytes:
    """A shard of which each epoch trains every token, however short it is.

    The windows of plain text skip up to two sequences at the ends of a shard (model/data/batches.py).
    """
    return _extend(shard, draft, text_tokens=2 * draft.inner.sequence_tokens)


def _extend(data: bytes, draft: Manifest, *, text_tokens: int) -> bytes:
    """At least one window. Conversations get boundaries, which packing ignores. Plain text begins again."""
    tokens = decode_tokens(data, draft.model.vocab_size)
    missing = max(draft.inner.sequence_tokens + 1 - len(tokens), 0)
    if has_conversations(tokens):
        return data + np.full(missing, boundary(tokens.dtype), tokens.dtype).tobytes()
    return np.resize(tokens, len(tokens) + max(missing, text_tokens)).tobytes()
