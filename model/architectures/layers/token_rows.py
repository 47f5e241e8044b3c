"""Trains a few rows of a frozen embedding and output head: those of tokens that were added to a pretrained model.

Such tokens begin with nearly equal rows, so no adapter in the layers can tell them apart. Like an adapter, the trained
difference to the frozen rows starts at zero. `peft` has the same as `trainable_token_indices`.

K trained tokens, V vocabulary, W width.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F


class TrainedRows(NamedTuple):
    """The fp32 `values` [K, W] that replace the rows `ids` [K] of a matrix."""

    ids: Tensor
    values: Tensor


class TokenRows(nn.Module):
    """The trained difference [K, W] to some rows of a frozen matrix. It is the child `lora_rows` of that matrix's module.

    Args:
        ids: in ascending order.
    """

    def __init__(self, weight: Tensor, ids: Sequence[int]) -> None:
        super().__init__()
        self.ids = [*ids]
        self.delta = nn.Parameter(torch.zeros(len(ids), weight.shape[1], device=weight.device))
        self._copies: dict[torch.device, Tensor] = {}

    def ids_on(self, device: torch.device) -> Tensor:
        """The ids as a tensor. They are copied only once, because a graph cannot capture that."""
        if device not in self._copies:
            self._copies[device] = torch.tensor(self.ids, device=device)
        return self._copies[device]

    def added_to(self, weight: Tensor) -> TrainedRows:
        """The rows of `weight` [V, W] with the difference. Further columns of `weight` stay as they are."""
        frozen = weight.index_select(0, self.ids_on(weight.device)).to(self.delta.device, torch.float32)
        delta = F.pad(self.delta.float(), (0, weight.shape[1] - self.delta.shape[1]))
        return TrainedRows(self.ids_on(delta.device), frozen + delta)


def add_token_rows(embedding: nn.Module, head: nn.Module, ids: Sequence[int]) -> TokenRows:
    """Give both modules their `TokenRows`, or only the embedding if their weights are tied. Returns those for the head."""
    weight = embedding.get_parameter("weight")
    embedding.lora_rows = rows = TokenRows(weight, ids)
    embedding.register_forward_hook(_add_to_embedding)
    if head.weight is not weight:
        head.lora_rows = rows = TokenRows(head.get_parameter("weight"), ids)
    return rows


def token_rows_of(model: nn.Module) -> dict[str, TokenRows]:
    """The trained rows of a model, by the name of the module that has their matrix."""
    modules = model.named_modules()
    return {name.removesuffix(".lora_rows"): module for name, module in modules if isinstance(module, TokenRows)}


def _add_to_embedding(embedding: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    rows = embedding.lora_rows
    assert isinstance(rows, TokenRows)
    tokens = inputs[0].to(output.device).contiguous()
    ids = rows.ids_on(output.device)
    places = torch.searchsorted(ids, tokens).clamp(max=len(ids) - 1)
    delta = F.embedding(places, rows.delta.float()) * (ids[places] == tokens)[..., None]
    scale = getattr(embedding, "embed_scale", 1.0)  # Gemma's embedding scales its output
    return output.float() + delta * (scale.to(delta) if isinstance(scale, Tensor) else scale)
