"""What the numbers in a batch mean. A batch is int64 [B, T + 1].

A token that counts in the loss is its id. One that is only read is `~id`. The first token of each packed conversation,
and of the padding after the last one, is `~(id + START)`. So one tensor also says which tokens may see each other.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

START = 1 << 24
"""Larger than any id."""

_known_starts: ContextVar[int | None] = ContextVar("known_starts", default=None)


def token_ids(tokens: Tensor) -> Tensor:
    """The plain ids of int64 `tokens` of any shape."""
    return torch.maximum(tokens, ~tokens) % START


def positions(tokens: Tensor) -> Tensor:
    """For int64 `tokens` [B, T], the position of each in its own conversation, or in the sequence for plain text."""
    columns = torch.arange(tokens.shape[1], device=tokens.device)
    return columns - (columns * (~tokens >= START)).cummax(dim=1).values


def one_per_row(tokens: Tensor) -> list[Tensor]:
    """Batches in which each row has one conversation of `tokens`, for models that cannot keep packed ones apart.

    Conversations of similar length share a batch, so padding adds at most a third. Plain text is returned as it is.
    """
    if not is_packed(tokens):
        return [tokens]
    is_start = ~tokens >= START
    is_start[:, 0] = True
    chunks = tokens.flatten().cpu().tensor_split(is_start.flatten().nonzero()[1:, 0].tolist())
    groups: list[list[Tensor]] = []
    for chunk in sorted((part for part in chunks if (part[1:] >= 0).any()), key=len, reverse=True):
        if not groups or 4 * len(chunk) < 3 * len(groups[-1][0]):
            groups.append([])
        groups[-1].append(chunk)
    return [pad_sequence(group, batch_first=True, padding_value=~0).to(tokens.device) for group in groups] or [tokens]


def is_packed(tokens: Tensor) -> bool:
    """Whether a conversation begins inside a sequence of `tokens` [B, T].

    For tokens on a GPU this waits for the GPU, except inside `known_packing`.
    """
    known = _known_starts.get()
    return bool(num_inner_starts(tokens) if known is None else known)


def num_inner_starts(tokens: Tensor) -> int:
    """The number of conversations that begin inside a sequence of `tokens` [B, T]."""
    return int((~tokens[:, 1:] >= START).sum())


def conversation_starts(positions: Tensor) -> Tensor:
    """For `positions` [B, T], the int32 index of each conversation's first token in the flattened batch, and then B · T.
    That last number may be repeated. This waits for a GPU like `is_packed`."""
    is_start = positions.flatten() == 0
    known = _known_starts.get()
    num_starts = int(is_start.sum()) if known is None else len(positions) + known
    return torch.searchsorted(
        is_start.cumsum(0), torch.arange(num_starts + 1, device=positions.device), right=True
    ).int()


def packed_positions(tokens: Tensor) -> Tensor | None:
    """The `positions` of `tokens` [B, T] if they are packed, else None."""
    return positions(tokens) if is_packed(tokens) else None


@contextlib.contextmanager
def known_packing(num_starts: int) -> Iterator[None]:
    """Give the `num_inner_starts` of the batch for this block and thread. Count them while it is still in RAM."""
    token = _known_starts.set(num_starts)
    try:
        yield
    finally:
        _known_starts.reset(token)
