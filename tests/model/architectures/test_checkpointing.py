"""Activation checkpointing."""

import pytest
import torch

from model.architectures.transformer import enable_activation_checkpointing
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
