"""Linear layers in int8."""

import pytest
import torch
from torch import Tensor

from model.architectures.layers.linear import Linear, set_int8
from model.architectures.presets import PRESETS
from model.architectures.transformer import enable_activation_checkpointing
from tests.model.shapes import random_tokens, small_model


def test_the_backward_pass_keeps_only_the_input_in_8_bits() -> None:
    layer = Linear(64, 128)
    layer.uses_int8 = True
    saved: list[Tensor] = []

    def keep(tensor: Tensor) -> Tensor:
        saved.append(tensor)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        layer(torch.ones(2, 50, 64, requires_grad=True))
    assert [(tensor.dtype, tensor.shape) for tensor in saved if tensor is not layer.weight] == [
        (torch.int8, (100, 64)),
        (torch.float32, (100,)),
    ]


@pytest.mark.parametrize(("family", "checkpointing", "in_bf16"), [("qwen2", False, False), ("qwen3", True, True)])
def test_a_model_in_int8_has_nearly_the_same_gradient(family: str, checkpointing: bool, in_bf16: bool) -> None:
    model = small_model(PRESETS["1m"].model_copy(update={"family": family, "num_layers": 2}))
    tokens = random_tokens(2, 33)
    exact = torch.autograd.grad(model.loss(tokens), [*model.parameters()])
    set_int8(model, enabled=True)
    if checkpointing:
        enable_activation_checkpointing(model)
    with torch.autocast("cpu", enabled=in_bf16):
        loss = model.loss(tokens)
    for found, expected in zip(torch.autograd.grad(loss, [*model.parameters()]), exact, strict=True):
        assert 0.0 < (found - expected).norm() < 0.06 * expected.norm()
