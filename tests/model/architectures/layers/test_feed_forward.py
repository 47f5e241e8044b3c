"""The feed-forward part of a layer."""

import pytest
import torch
from torch.nn import functional as F

from model.architectures.layers.feed_forward import FeedForward
from model.architectures.lora import add_adapters
from model.architectures.transformer import trained_parameters
from tests.model.shapes import small_config


@pytest.mark.parametrize("in_bf16", [False, True])
def test_with_adapters_two_wide_arrays_are_kept_and_the_gradients_are_those_of_autograd(in_bf16: bool) -> None:
    torch.manual_seed(0)
    config = small_config(tie=False)
    mlp = FeedForward(config)
    add_adapters(mlp, 4)
    hidden = torch.randn(10, config.hidden_size, requires_grad=True)
    leaves = [hidden, *(torch.nn.init.normal_(parameter, std=0.05) for parameter in trained_parameters(mlp).values())]
    with torch.autocast("cpu", enabled=in_bf16, cache_enabled=False):
        outputs = mlp(hidden), mlp.down_proj(F.silu(mlp.gate_proj(hidden)) * mlp.up_proj(hidden))
    torch.testing.assert_close(*(torch.autograd.grad(output.square().sum(), leaves) for output in outputs))
    sizes: list[int] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: sizes.append(tensor.numel()), lambda _: hidden):
        mlp(hidden)
    assert [size for size in sizes if size >= 10 * config.intermediate_size] == [2 * 10 * config.intermediate_size]
