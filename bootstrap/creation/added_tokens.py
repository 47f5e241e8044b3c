"""Chooses the tokens whose rows a run with adapters trains (model/architectures/layers/token_rows.py).

These are the added tokens that the data uses, and that the pretrained model has never learnt. Other rows stay frozen,
because some servers cannot load adapters with trained rows.
"""

from itertools import islice

import numpy as np
from torch import Tensor

from model.data.encoding import Encoder
from model.data.end_tokens import new_tokens
from model.data.shards import ShardIndex, decode_tokens
from protocol.blobs.store import BlobStore
from protocol.helpers.safe_text import escaped
from protocol.identity import BlobId
from protocol.run.manifest import MAX_TRAINED_TOKENS, DataSpec, Manifest

_MAX_SHARDS = 256
_NUM_NAMED = 3


def can_train_tokens(draft: Manifest) -> bool:
    """Whether the run can train rows of its frozen embedding. The organiser does not know the tokens of local data."""
    return bool(draft.inner.lora_rank) and not draft.stages and not draft.has_local_data


def tokens_to_train(encoder: Encoder, head: Tensor, data: DataSpec, store: BlobStore) -> tuple[list[int], list[str]]:
    """The ids of these tokens in ascending order, and lines for the report. `head` is the frozen output head [V, W]."""
    tokenizer = encoder.tokenizer
    if not (candidates := new_tokens(head, sorted(tokenizer.added_ids))):
        return [], []
    assert data.index
    in_answers = set[int]()
    in_prompts = set[int]()
    for blob, _ in islice(ShardIndex.unpack(store.read(BlobId(data.index))).entries, _MAX_SHARDS):
        tokens = np.unique(decode_tokens(store.read(BlobId(blob)), encoder.vocab_size))
        in_answers.update(tokens[tokens >= 0].tolist())
        in_prompts.update((~tokens[tokens < 0]).tolist())
    # A marker of the template that is only read does no harm, even if it is untrained.
    used = [
        token
        for token in candidates
        if token in in_answers or (token in in_prompts and tokenizer.name(token) not in encoder.chat_template)
    ]
    if not (ids := used[:MAX_TRAINED_TOKENS]):
        return [], []
    names = ", ".join(
        [*(escaped(tokenizer.name(token), 40) for token in ids[:_NUM_NAMED]), *["…"] * (len(ids) > _NUM_NAMED)]
    )
    notes = [f"Added tokens that are trained with the adapters: {len(ids):,} ({names})"]
    if len(used) > len(ids):
        notes.append(
            f"warning: Adapters cannot teach the other {len(used) - len(ids):,} added tokens; leave out --lora"
        )
    return ids, notes
