"""Activation checkpointing of one layer.

On a CPU, it saves much less memory than it should: small objects split the memory that a layer has freed, so that the next
layer cannot use it. So the heap is trimmed whenever it has grown. Trimming before every layer would cost more time.
Streamed layers need the same, also without checkpointing.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from model.architectures.activation_memory import TILE_TOKENS
from protocol.helpers.heap import anonymous_bytes, trim_heap

MAX_GROWTH_BYTES = 64 << 20


class _HeapLimit:
    """All threads use one object, because they share one heap."""

    def __init__(self) -> None:
        self._min_bytes = math.inf
        """The least memory that this process has had after a layer, since the heap was last trimmed."""

    def enforce(self) -> None:
        used_bytes = anonymous_bytes()
        self._min_bytes = min(self._min_bytes, used_bytes)
        if used_bytes > self._min_bytes + MAX_GROWTH_BYTES:
            trim_heap()
            self._min_bytes = math.inf


HEAP_LIMIT = _HeapLimit()
_spare_tokens = ContextVar("spare_tokens", default=0)


@contextlib.contextmanager
def activation_budget(num_tokens: int) -> Iterator[None]:
    """In this block and thread, layers skip checkpointing until they have kept this many tokens in all."""
    previous = _spare_tokens.set(num_tokens)
    try:
        yield
    finally:
        _spare_tokens.reset(previous)


def reserve_activations(hidden: Tensor) -> bool:
    """Subtract a layer's input [..., width] from the `activation_budget`. Returns whether it fits."""
    _spare_tokens.set(_spare_tokens.get() - hidden.shape[:-1].numel())
    if fits := _spare_tokens.get() >= 0:
        HEAP_LIMIT.enforce()
    return fits


def run_checkpointed(compute: Callable[..., Any], *arguments: Any) -> Any:
    """Call `compute`, and let the backward pass call it again. It must use no random numbers."""

    def in_both_passes(*inputs: Any) -> Any:
        if not torch.compiler.is_compiling():
            HEAP_LIMIT.enforce()
        return compute(*inputs)

    return checkpoint(in_both_passes, *arguments, use_reentrant=False, preserve_rng_state=False)


def split_into_tiles(rows: Tensor) -> Sequence[Tensor]:
    """At least two, so that the short batch of a trial checks the same code."""
    return torch.split(rows, min(TILE_TOKENS, math.ceil(len(rows) / 2)))


def run_tiled(
    attend: Callable[..., tuple[Tensor, Tensor]], feed_forward: Callable[[Tensor], Tensor], *arguments: Any
) -> tuple[Tensor, Tensor]:
    """Like `run_checkpointed`, but the backward pass has the activations of `feed_forward` for only one tile of tokens
    at a time, as in StreamBP (arXiv 2506.03077). It repeats no more work than `run_checkpointed` does.

    Args:
        attend: takes `arguments`. Returns the residual stream, and the input [tokens, width] of `feed_forward`.
        feed_forward: transforms each token separately.

    Returns:
        The residual stream, and the output of `feed_forward`.
    """
    is_repeated = False

    def compute(*inputs: Any) -> tuple[Tensor, list[Tensor]]:
        rows, normed = attend(*inputs)
        # The backward pass needs only the tiles' inputs from here. Each tile repeats its own work when its turn comes.
        of_tile = Tensor.detach if is_repeated else feed_forward
        return rows, [run_checkpointed(of_tile, tile) for tile in split_into_tiles(normed)]

    rows, tiles = run_checkpointed(compute, *arguments)
    is_repeated = True
    return rows, torch.cat(tiles)
