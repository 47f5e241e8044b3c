"""Low-rank adapters (LoRA, arXiv 2106.09685): small matrices that are trained instead of a pretrained model's weights.

Each linear layer of the decoder computes W·x + SCALE·B·(A·x). W is not trained. A and B have a small common dimension,
the rank. B starts at zero, so the model's first outputs are those of the pretrained model.
layers/frozen_matrix.py says how W is stored.

The adapter's part is added to W·x before that is rounded to 16 bits. It is often smaller than half a unit in the last place, so
adding it to the rounded product, or to the bias, would change nothing.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from kernels.int8 import Int8Matrix, quantize
from model.architectures.layers.frozen_matrix import FrozenMatrix, frozen_matmul
from model.architectures.layers.linear import Linear
from model.architectures.wrapped.experts import expert_weights, prepare_int8_experts
from model.hardware.mapped_memory import release_pages

SCALE = 2.0
"""Factor of the adapters' part. `peft` calls it `lora_alpha / r`."""


class AdaptedLinear(Linear):
    """A linear layer with frozen weights and a trained adapter."""

    weight_scales: Tensor | None

    def __init__(self, layer: nn.Linear, rank: int) -> None:
        nn.Module.__init__(self)
        self.in_features, self.out_features = layer.in_features, layer.out_features
        self.weight, self.bias = layer.weight, layer.bias
        device = layer.weight.device
        self.lora_A = nn.Parameter(torch.zeros(rank, layer.in_features, device=device))
        self.lora_B = nn.Parameter(torch.zeros(layer.out_features, rank, device=device))
        self.register_buffer("weight_scales", None, persistent=False)

    @property
    def frozen(self) -> FrozenMatrix:
        """W, which may be quantized."""
        return FrozenMatrix(self.weight, self.weight_scales)

    def forward(self, input: Tensor, quantized: Int8Matrix | None = None, *, low_rank: Tensor | None = None) -> Tensor:
        """See `Linear.forward`. `low_rank` is A·x, if known. The adapter, and frozen weights of 4 bits, never use int8."""
        low_rank = F.linear(input, self.lora_A) if low_rank is None else low_rank
        adapted = F.linear(SCALE * low_rank, self.lora_B)
        if self.uses_int8 and self.weight.dtype != torch.uint8:
            return self._with_bias(self._int8_matmul(input, quantized, adapted))
        return self._with_bias(frozen_matmul(input, self.weight, self.weight_scales, adapted))


def add_adapters(part: nn.Module, rank: int) -> None:
    """Replace each `Linear` of a model with `AdaptedLinear`, and stop training all other weights.

    The new matrices are zero until `initialise` (initial_weights.py) or a snapshot gives them values.

    Args:
        part: the full model, or a part of it.
    """
    part.requires_grad_(requires_grad=False)
    for name, module in list(part.named_modules()):
        if type(module) is Linear:
            parent, _, own_name = name.rpartition(".")
            setattr(part.get_submodule(parent), own_name, AdaptedLinear(module, rank))


def quantizable_weights(model: nn.Module) -> dict[str, Tensor]:
    """The weights that may have 4 bits in a run with adapters, by name: those of the linear layers and of the experts."""
    linear = {f"{name}.weight": module.weight for name, module in model.named_modules() if isinstance(module, Linear)}
    return linear | expert_weights(model)


def prepare_int8(model: nn.Module) -> list[Tensor]:
    """Quantize the frozen weights of adapted layers and experts for all passes in int8. Returns those that were read."""
    layers = [layer for layer in adapters_of(model).values() if layer.weight.dtype != torch.uint8]
    for layer in layers:
        layer.int8_weight = quantize(layer.weight)
        release_pages(layer.weight)
    return [*(layer.weight for layer in layers), *prepare_int8_experts(model)]


def adapters_of(model: nn.Module) -> dict[str, AdaptedLinear]:
    """The layers that have adapters, by name."""
    return {name: module for name, module in model.named_modules() if isinstance(module, AdaptedLinear)}
