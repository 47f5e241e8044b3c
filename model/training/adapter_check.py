"""Checks that a device does not round small adapters away (model/architectures/lora.py).

Comparing gradients cannot show that, because the error of each value is no larger than any rounding error. But it is a bias.
So this check measures how much of an adapter's change to the output arrives, averaged over many values.
"""

import torch

from model.architectures.layers.adapters import SCALE
from model.architectures.layers.linear import Linear
from model.architectures.layers.matmul_formats import EXACT, INT8
from model.architectures.layers.precision import Precision
from model.architectures.lora import AdaptedLinear

MIN_FRACTION = 0.8
_WIDTH = 256
_RANK = 8
_ADAPTER_STD = 0.02


def surviving_fraction(layer: AdaptedLinear, precision: Precision) -> float:
    """The mean fraction of the change that a small adapter makes in fp32, which it also makes in this precision.

    This overwrites the layer's adapter with one whose output is about a tenth of a unit in the last place.
    """
    device = layer.lora_A.device
    generator = torch.Generator().manual_seed(0)
    shapes = (_WIDTH, layer.in_features), layer.lora_A.shape, layer.lora_B.shape
    input, first, second = (torch.randn(shape, generator=generator) for shape in shapes)
    layer.format = INT8 if precision.int8 else EXACT
    layer.lora_A.data.copy_(first.mul_(_ADAPTER_STD))

    def output(factor: float) -> torch.Tensor:
        layer.lora_B.data.copy_(factor * second)
        with precision.autocast(device):
            return layer.forward(input.to(device)).detach().float().cpu()

    before = output(0.0)
    change = SCALE * input @ first.T @ second.T
    epsilon = max(torch.finfo(precision.dtype).eps, torch.finfo(torch.float16).eps)
    factor = float(0.05 * epsilon * before.std() / change.std())
    return float(((output(factor) - before) * change).sum() / (factor * change.square().sum()))


def small_layer(device: torch.device) -> AdaptedLinear:
    """A layer with random frozen weights in bf16, as most models are published."""
    linear = Linear(_WIDTH, _WIDTH, bias=False, device="meta")
    weight = torch.randn(_WIDTH, _WIDTH, generator=torch.Generator().manual_seed(1))
    linear.weight = torch.nn.Parameter(weight.bfloat16().to(device), requires_grad=False)
    return AdaptedLinear(linear, _RANK)
