"""Merges the packed conversations of a batch into a prefix tree, so that a common prompt is computed once.

Conversations often begin alike, with a system prompt or tool definitions. A token's hidden states depend only on the
tokens up to it in its conversation, so they are equal wherever this prefix is equal. The layers get the tree as one
sequence, in which each token attends to its ancestors. Tokens that no loss depends on, such as padding, are left out.
The loss and the gradient stay the same.

Only CPUs do this. A GPU would have to wait for the size of the tree, and compiled layers would get changing shapes.

B sequences, T tokens, U tokens of the tree, W width.
"""

import itertools
import math
from dataclasses import dataclass

import torch
from torch import Tensor

from model.architectures.activation_memory import MAX_BLOCKED_TOKENS
from model.data.batch_format import is_packed, positions, token_ids

_ALIGNMENT = 8
_MAX_SHAPES = 32
"""U is rounded up to one of this many values, because a CPU prepares a kernel for each shape."""
_MAX_FRACTION = 0.9
"""A tree must have at most this fraction of the batch's tokens, because its attention can cost a little more per token."""


@dataclass(frozen=True)
class PrefixTree:
    """The tokens of a tree in depth-first order, so each is directly followed by its descendants.

    Attributes:
        ids: int64 [U].
        positions: int64 [U], the position of each token in its conversations.
        ends: int64 [U], the index after each token's last descendant.
        indices: int64 [B · T], the index in the tree of each token of the batch; 0 if it is left out.
        is_kept: bool [B · T], whether each token of the batch is in the tree.
    """

    ids: Tensor
    positions: Tensor
    ends: Tensor
    indices: Tensor
    is_kept: Tensor

    def merge(self, hidden: Tensor) -> Tensor:
        """Hidden states [B, T, W] → [1, U, W]. The copies of a token may differ by rounding, so this takes their mean."""
        indices = self.indices[self.is_kept]
        sums = hidden.new_zeros(len(self.ids), hidden.shape[2]).index_add(
            0, indices, hidden.flatten(0, 1)[self.is_kept]
        )
        return sums[None] / indices.bincount(minlength=len(self.ids)).clamp(min=1)[:, None]

    def expand(self, hidden: Tensor) -> Tensor:
        """Hidden states [1, U, W] → [1, B · T, W], with zeros for the tokens that are left out."""
        return hidden.index_select(1, self.indices) * self.is_kept[:, None]


def prefix_tree(tokens: Tensor) -> PrefixTree | None:
    """The tree of a batch, int64 [B, T + 1]. None for plain text, on a GPU, or if it would not save time and memory."""
    inputs = tokens[:, :-1]
    if not (tokens.is_cpu and is_packed(inputs)):
        return None
    known: dict[tuple[int, int], int] = {}  # (index of the parent, id) → index
    nodes: dict[int, tuple[int, int, int]] = {}  # index → (id, position, end)
    indices = [-1] * inputs.numel()
    for ids, start in sorted(_conversations(tokens)):  # sorting gives the depth-first order
        path = [-1]
        for token in ids:
            path.append(known.setdefault((path[-1], token), len(known)))
        for position, index in enumerate(path[1:]):
            nodes[index] = (ids[position], position, len(known))
            indices[start + position] = index
    multiple = _ALIGNMENT * math.ceil(len(indices) / (_ALIGNMENT * _MAX_SHAPES))
    size = multiple * math.ceil(len(nodes) / multiple)
    # Without blocks, the cost of attention grows with the square of the size.
    if not 0 < size <= min(_MAX_FRACTION * len(indices), max(MAX_BLOCKED_TOKENS, inputs.shape[1])):
        return None
    columns = torch.tensor([nodes.get(index, (0, 0, index + 1)) for index in range(size)])
    places = torch.tensor(indices)
    return PrefixTree(columns[:, 0], columns[:, 1], columns[:, 2], places.clamp(min=0), places >= 0)


def _conversations(tokens: Tensor) -> list[tuple[list[int], int]]:
    """Each conversation's ids up to the last one whose prediction counts in the loss, and its start among all inputs."""
    ids = token_ids(tokens[:, :-1]).flatten().tolist()
    starts = (positions(tokens[:, :-1]) == 0).flatten().nonzero()[:, 0].tolist()
    is_counted = (tokens[:, 1:] >= 0).flatten().tolist()
    return [
        (ids[start : max((place + 1 for place in range(start, end) if is_counted[place]), default=start)], start)
        for start, end in itertools.pairwise([*starts, len(ids)])
    ]
