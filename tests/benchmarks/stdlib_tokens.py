"""Python's standard library as tokens, for the benchmark `partial`."""

from __future__ import annotations

import functools

from model.data.reading.sources import iter_stdlib
from model.data.shards import Tokens, decode_tokens
from model.data.tokenizer import Tokenizer, train_tokenizer
from tests.model.data.datasets import build_dataset

VOCABULARY = 320
HELDOUT_TOKENS = 32_769


@functools.cache
def texts() -> tuple[Tokens, Tokens]:
    """Training and held-out tokens."""
    sources = list(iter_stdlib())
    tokenizer = Tokenizer(train_tokenizer(sources, VOCABULARY))
    dataset = build_dataset(sources, tokenizer, shard_tokens=1 << 31, heldout_tokens=HELDOUT_TOKENS)
    return decode_tokens(b"".join(dataset.shards), VOCABULARY), decode_tokens(dataset.heldout, VOCABULARY)
