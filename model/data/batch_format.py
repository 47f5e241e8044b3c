"""What the numbers in a batch mean. A batch is int64 [B, T + 1].

A token that counts in the loss is its id. One that is only read is `~id`. The first token of each packed conversation,
and of the padding after the last one, is `~(id + START)`. So one tensor also says which tokens may see each other.
"""

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

START = 1 << 24
"""Larger than any id."""


def token_ids(tokens: Tensor) -> Tensor:
    """The plain ids of int64 `tokens` of any shape."""
    return torch.maximum(tokens, ~tokens) % START


def positions(tokens: Tensor) -> Tensor:
    """For int64 `tokens` [B, T], the position of each in its own conversation, or in the sequence for plain text."""
    columns = torch.arange(tokens.shape[1], device=tokens.device)
    return columns - (columns * (~tokens >= START)).cummax(dim=1).values


def one_per_row(tokens: Tensor, *, values: Tensor | None = None) -> list[Tensor]:
    """Batches in which each row has one conversation of `tokens`, for models that cannot keep packed ones apart.

    Conversations of similar length share a batch, so padding adds at most a third. Plain text is returned as it is.

    Args:
        values: one for each token. They are returned in place of the tokens, with the padding −1.
    """
    values = tokens if values is None else values
    if not is_packed(tokens):
        return [values]
    is_start = ~tokens >= START
    is_start[:, 0] = True
    starts = is_start.flatten().nonzero()[1:, 0].tolist()
    parts = zip(tokens.flatten().tensor_split(starts), values.flatten().tensor_split(starts), strict=True)
    groups: list[list[Tensor]] = []
    for chunk in sorted((part for own, part in parts if (own[1:] >= 0).any()), key=len, reverse=True):
        if not groups or 4 * len(chunk) < 3 * len(groups[-1][0]):
            groups.append([])
        groups[-1].append(chunk)
    return [pad_sequence(group, batch_first=True, padding_value=~0) for group in groups] or [values]


def is_packed(tokens: Tensor) -> bool:
    """Whether a conversation begins inside a sequence of `tokens` [B, T]."""
    return bool((~tokens[:, 1:] >= START).any())
