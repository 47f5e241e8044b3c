"""Low-rank adapters (LoRA, arXiv 2106.09685): small matrices that are trained instead of a pretrained model's weights.

Each linear layer of the decoder computes W·x + SCALE·B·(A·x). W is not trained. A and B have a small common dimension,
the rank. B starts at zero, so the model's first outputs are those of the pretrained model.
kernels/frozen_matrix.py says how W is stored, and layers/adapters.py computes the rest.

The adapter's part is added to W·x before that is rounded to 16 bits. It is often smaller than half a unit in the last place, so
adding it to the rounded product, or to the bias, would change nothing.
"""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from kernels.frozen_matrix import FrozenMatrix
from model.architectures.layers.adapters import Adapter
from model.architectures.layers.linear import Linear, joined_layers
from model.architectures.layers.matmul_formats import INT8, PreparedInt8
from model.architectures.wrapped.experts import expert_weights, prepare_int8_experts
from model.hardware.kept_weights import NO_KEPT_WEIGHTS, KeptWeights
from model.hardware.mapped_memory import release_pages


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
    def matrix(self) -> FrozenMatrix:
        return FrozenMatrix(self.weight, self.weight_scales)

    @property
    def adapter(self) -> Adapter:
        return Adapter(self.lora_A, self.lora_B)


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


def use_int8(model: nn.Module) -> None:
    """Let the linear layers quantize their weights in each pass. Adapters, and weights of 4 bits, never use int8."""
    for layers in _with_float_weights(model):
        for layer in layers:
            layer.format = INT8


def prepare_int8(
    model: nn.Module,
    device: torch.device,
    dtype_of: Callable[[torch.dtype], torch.dtype],
    kept: KeptWeights = NO_KEPT_WEIGHTS,
) -> list[Tensor]:
    """Quantize the frozen weights once, for all passes on `device`. Returns those that were read.

    Only a CPU multiplies experts in int8. `dtype_of` gives the dtype in which the device reads a stored one.
    Copies in `kept` are used up.
    """
    read = prepare_int8_experts(model) if device.type == "cpu" else []
    for layers in _with_float_weights(model):
        if not layers[0].weight.requires_grad:
            weights = [layer.weight for layer in layers]
            sources = [kept.take(weight, device, dtype_of(weight.dtype)) for weight in weights]
            layers[0].format = PreparedInt8.of_weights(
                [source.to(device, dtype_of(source.dtype)) for source in sources]
            )
            for weight in weights:
                release_pages(weight)
            read += weights
    return read


def _with_float_weights(model: nn.Module) -> list[list[Linear]]:
    return [layers for layers in joined_layers(model) if all(layer.weight.is_floating_point() for layer in layers)]


def adapters_of(model: nn.Module) -> dict[str, AdaptedLinear]:
    """The layers that have adapters, by name."""
    return {name: module for name, module in model.named_modules() if isinstance(module, AdaptedLinear)}
