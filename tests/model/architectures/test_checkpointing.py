"""Activation checkpointing."""

from unittest import mock

import pytest
import torch

from model.architectures.lora import add_adapters
from model.architectures.transformer import enable_activation_checkpointing, enable_tiling, trained_parameters
from tests.model.shapes import small_model


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("trains_embedding", [True, False])
def test_activation_checkpointing_gives_the_same_gradients(dtype: torch.dtype, trains_embedding: bool) -> None:
    model, tokens = small_model(), torch.arange(65).view(1, 65)
    model.model.embed_tokens.requires_grad_(trains_embedding)
    gradients = []
    for _ in range(2):
        model.zero_grad()
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=dtype == torch.bfloat16):
            loss = model.loss(tokens)
        loss.backward()  # type: ignore[no-untyped-call]
        gradients.append({name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None})
        assert enable_activation_checkpointing(model) == (len(gradients) == 1)
    assert any("layers.0" in name for name in gradients[0])
    torch.testing.assert_close(gradients[1], gradients[0], rtol=0, atol=0)


@pytest.mark.parametrize("rank", [0, 4])
def test_tiles_give_the_same_gradients_and_compute_each_token_twice(rank: int) -> None:
    model, tokens = small_model(), torch.arange(65).view(1, 65)
    if rank:
        add_adapters(model, rank)
        torch.manual_seed(0)
        for adapter in trained_parameters(model).values():
            torch.nn.init.normal_(adapter, std=0.05)
    trained = [*trained_parameters(model).values()]
    expected = torch.autograd.grad(model.loss(tokens), trained)
    enable_activation_checkpointing(model)
    enable_tiling(model)
    sizes: list[int] = []
    model.layers[0].get_submodule("mlp").register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    with mock.patch("model.architectures.layers.checkpointing.TILE_TOKENS", 24):
        torch.testing.assert_close(torch.autograd.grad(model.loss(tokens), trained), expected)
    assert sizes == [24, 24, 16, 16, 24, 24]
