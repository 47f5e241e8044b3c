"""Attention for a batch that has the `starts` of its conversations (model/data/planning.py, kernels/attention.py).

In a prefix tree, only attention sees each conversation whole. It takes little of a step, unless conversations are long.

N tokens, H query heads, K key/value heads, D head width.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor

from kernels.attention import flash_attention, packed_attention
from model.architectures.layers.precision import matmul_dtype
from model.data.planning import Batch


class PackedConversations(NamedTuple):
    """The fields of a `Batch` that attention needs, and a `window` as in `packed_attention`."""

    starts: Tensor
    max_length: int
    copies: Tensor | None
    originals: Tensor | None
    window: int

    @classmethod
    def of_batch(cls, batch: Batch, *, window: int = 0) -> PackedConversations:
        assert batch.starts is not None
        return cls(batch.starts, batch.max_length, batch.copies, batch.originals, window)


def takes_starts(device: torch.device, *, heads: tuple[int, int] = (4, 2), width: int = 64, window: int = 0) -> bool:
    """Whether the device has a correct kernel for the current precision, and for these query and key heads."""
    empty = torch.empty(0, device=device)
    queries, keys = (empty.new_empty(0, count, width, dtype=matmul_dtype(empty)).requires_grad_() for count in heads)
    return packed_attention.version_for(queries, keys, keys, empty.int(), 1, window, None) is not None


def attend_within(
    conversations: PackedConversations, queries: Tensor, keys: Tensor, values: Tensor, *, scale: float | None = None
) -> Tensor:
    """Causal attention of queries [N, H, D] to the keys and values [N, K, D] of their own conversation."""
    starts, max_length, copies, originals, window = conversations
    heads = [rows.to(matmul_dtype(queries)) for rows in (queries, keys, values)]
    if copies is not None:
        heads = [heads[0].index_select(0, copies), *(_Copies.apply(rows, copies) for rows in heads[1:])]
    attend = flash_attention if torch.compiler.is_compiling() else packed_attention  # eager steps have checked it
    mixed = attend(heads[0], heads[1], heads[2], starts, max_length, window, scale)
    return mixed if originals is None else mixed.index_select(0, originals)


class _Copies(torch.autograd.Function):
    """`index_select`, but the gradients of a row's copies are added in fp32. There may be hundreds."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, indices: Tensor) -> Tensor:
        ctx.save_for_backward(indices)
        ctx.shape = rows.shape
        return rows.index_select(0, indices)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        total = grads[0].new_zeros(ctx.shape, dtype=torch.float32)
        return total.index_add_(0, ctx.saved_tensors[0], grads[0].float()).to(grads[0].dtype), None
