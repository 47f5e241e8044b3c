"""Conversations of random tokens, and what a model gives for each of them alone."""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from model.data.packing import pack
from model.data.shards import Tokens, boundary


def conversations(*lengths: int, vocab_size: int = 300) -> list[Tokens]:
    """The first half of each is its question, which is not trained."""
    source = np.random.default_rng(0)
    found = [source.integers(0, vocab_size, length).astype("<i2") for length in lengths]
    return [np.concatenate([~document[: len(document) // 2], document[len(document) // 2 :]]) for document in found]


def with_common_prompts() -> list[Tokens]:
    """Conversations with two system prompts. Some also share a question, a part of an answer, or everything."""
    long, short, *others = conversations(280, 40, 50, 47, 40, 33, 9)
    chats = [np.concatenate([prompt, answer]) for prompt in (long[:140], short[:20]) for answer in others]
    untrained = ~np.maximum(chats[0], ~chats[0])
    return [*chats, chats[0], chats[0][:-5], np.concatenate([untrained, others[1]]), others[0]]


def as_shard(chats: Sequence[Tokens]) -> Tokens:
    edge = [boundary(np.dtype("<i2"))]
    return np.concatenate([part for chat in chats for part in (edge, chat, edge)]).astype("<i2")


def as_batch(chats: Sequence[Tokens], sequence_tokens: int) -> Tensor:
    return torch.from_numpy(pack(as_shard(chats), sequence_tokens + 1)).long()


def loss_of_each_alone(logits: Callable[[Tensor], Tensor], chats: Sequence[Tokens]) -> Tensor:
    """The mean over all trained tokens. `logits` maps plain ids [1, T] to [1, T, V]."""
    losses = []
    for chat in chats:
        tokens = torch.tensor(chat, dtype=torch.int64)
        is_trained = tokens[1:] >= 0
        found = logits(torch.maximum(tokens, ~tokens)[None, :-1])[0]
        losses.append(F.cross_entropy(found[is_trained], tokens[1:][is_trained], reduction="none"))
    return torch.cat(losses).mean()
