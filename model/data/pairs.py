"""How pairs of a chosen and a rejected answer are stored, in a run with DPO (model/training/dpo.py).

    boundary  ~prompt  chosen  ~prompt  rejected  boundary

A pair is one sample (shards.py), so it stays whole in shards, in the held-out set and in a sequence. Only its two answers are
trained tokens, so the second conversation begins where the first answer ends. A model computes the prompt only once
(planning.py).
"""

import numpy as np
import torch
from torch import Tensor

from model.data.batch_format import START
from model.data.shards import Tokens, between_boundaries, boundary


def join_pair(chosen: Tokens, rejected: Tokens) -> Tokens:
    """The stored pair of two stored samples, which have one answer each."""
    first, second = (tokens[1 : np.flatnonzero(tokens >= 0)[-1] + 1] for tokens in (chosen, rejected))
    return np.concatenate([chosen[:1], first, second, chosen[-1:]])


def only_chosen(tokens: Tokens) -> Tokens:
    """Stored pairs as stored conversations with their chosen answers."""
    end = np.array([boundary(tokens.dtype)], tokens.dtype)
    pairs = between_boundaries(tokens)
    chosen = (pair[: np.append((pair[:-1] >= 0) & (pair[1:] < 0), True).argmax() + 1] for pair in pairs)
    return np.concatenate([end, *(part for sample in chosen for part in (sample, end))])


def as_conversations(sequences: Tensor) -> Tensor:
    """A batch [B, T + 1] of packed pairs, in which the conversation of each rejected answer has its own start."""
    follows_answer = torch.zeros_like(sequences, dtype=torch.bool)
    follows_answer[:, 1:] = (sequences[:, :-1] >= 0) & (sequences[:, 1:] < 0)
    return sequences - START * (follows_answer & (~sequences < START))


def num_pairs(sequences: Tensor) -> Tensor:
    """The number [B] of pairs in each row of a batch [B, T + 1]."""
    return (_answer_starts(sequences).sum(dim=1) + 1) // 2


def answer_numbers(sequences: Tensor) -> Tensor:
    """For each trained token of a batch [B, T + 1], 2n if it is in the chosen answer of pair n, and otherwise 2n + 1."""
    counts = num_pairs(sequences)
    return _answer_starts(sequences).cumsum(dim=1) - 1 + 2 * (counts.cumsum(dim=0) - counts)[:, None]


def _answer_starts(sequences: Tensor) -> Tensor:
    is_start = sequences >= 0
    is_start[:, 1:] &= sequences[:, :-1] < 0
    return is_start
