"""Computes the dense feed-forward layers of a wrapped model in tiles of tokens, as layers/checkpointing.py does for our decoder.

A family may need their output in the backward pass, as Gemma does for a norm. So they are computed three times instead of twice.
"""

import functools
import inspect
from typing import Any

import torch
from torch import Tensor, nn

from model.architectures.activation_memory import TILE_TOKENS
from model.architectures.layers.checkpointing import run_checkpointed, split_into_tiles
from model.architectures.layers.linear import Linear


def allow_tiling(layer: nn.Module) -> None:
    """Give each feed-forward module of a layer the attribute `tiling`. Without gradients, a GPU always uses tiles."""
    for module in filter(_is_feed_forward, layer.modules()):
        vars(module).update(tiling=False, forward=functools.partial(_forward, module))


def tiled_values(layer: nn.Module) -> int:
    """A lower bound for the values per token that tiling saves in a layer: two for each output of a widening matrix."""
    modules = [module for module in layer.modules() if hasattr(module, "tiling")]
    linear = (child for module in modules for child in module.children() if isinstance(child, Linear))
    return sum(2 * child.out_features for child in linear if child.out_features > child.in_features)


def _is_feed_forward(module: nn.Module) -> bool:
    """Whether it is an MLP of `transformers` that has no weights but those of linear layers, and takes only hidden states."""
    if not type(module).__name__.endswith("MLP") or len(inspect.signature(module.forward).parameters) != 1:
        return False
    return all(isinstance(part, Linear) or not [*part.parameters(recurse=False)] for part in module.modules())


def _forward(module: Any, hidden: Tensor) -> Tensor:
    compute = functools.partial(type(module).forward, module)
    if torch.is_grad_enabled() and module.tiling:
        tiles = [run_checkpointed(compute, tile[None]) for tile in split_into_tiles(hidden.flatten(0, -2))]
    elif not (torch.is_grad_enabled() or hidden.is_cpu) and hidden.shape[:-1].numel() > TILE_TOKENS:
        tiles = [compute(tile[None]) for tile in split_into_tiles(hidden.flatten(0, -2))]
    else:
        whole: Tensor = compute(hidden)
        return whole
    return torch.cat(tiles, dim=1).view(*hidden.shape[:-1], -1)
