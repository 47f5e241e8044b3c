"""Attention: in blocks on the CPU, and with torch's kernels."""

from typing import Any

import pytest
import torch
from torch.nn import functional as F

from model.architectures.layers.attention import _BlockedAttention
from tests.model.shapes import random_tokens, small_config, small_model


@pytest.mark.parametrize(("num_tokens", "num_kv_heads"), [(1, 2), (128, 4), (129, 1), (300, 2)])
def test_attention_in_blocks_gives_the_gradients_of_torch_s_kernel(
    num_tokens: int, num_kv_heads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = small_config(num_kv_heads=num_kv_heads).model_copy(update={"family": "qwen3", "max_sequence_tokens": 300})
    model, tokens, results = small_model(config), random_tokens(2, num_tokens + 1), []
    for most in (300, 0):
        monkeypatch.setattr("model.architectures.layers.attention.MAX_BLOCKED_TOKENS", most)
        results.append(torch.autograd.grad(model.loss(tokens), [*model.parameters()]))
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-6)


def test_attention_in_bfloat16_stays_precise_if_keys_have_a_large_bias() -> None:
    source = torch.Generator().manual_seed(1)
    queries, keys, values = torch.randn(3, 1, 2, 200, 16, generator=source).bfloat16()
    attention: Any = _BlockedAttention.apply
    exact = F.scaled_dot_product_attention(queries.float(), (keys + 100).float(), values.float(), is_causal=True)
    torch.testing.assert_close(attention(queries, keys + 100, values, None).float(), exact, rtol=0, atol=0.03)


def test_queries_keys_and_values_have_the_same_type_in_bfloat16(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise GPUs would compute attention with the slower fp32 kernel."""
    model = small_model(small_config().model_copy(update={"family": "qwen3"}))
    attention: Any = F.scaled_dot_product_attention
    types: list[set[torch.dtype]] = []

    def record(*tensors: torch.Tensor, **options: Any) -> Any:
        types.append({tensor.dtype for tensor in tensors})
        return attention(*tensors, **options)

    monkeypatch.setattr(F, "scaled_dot_product_attention", record)
    monkeypatch.setattr("model.architectures.layers.attention.MAX_BLOCKED_TOKENS", 0)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        model.loss(torch.zeros(1, 9, dtype=torch.int64))
    assert types
    assert all(found == {torch.bfloat16} for found in types)


def test_fp32_attention_on_gpus_repeats_shared_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise torch would use a kernel whose memory grows with the square of the context."""
    seen: set[tuple[int, ...]] = set()

    def attend(*heads: torch.Tensor, **options: Any) -> torch.Tensor:
        seen.add(tuple(tensor.shape[1] for tensor in heads))
        return heads[0]

    monkeypatch.setattr("torch.nn.functional.scaled_dot_product_attention", attend)
    monkeypatch.setattr("model.architectures.layers.attention.MAX_BLOCKED_TOKENS", 0)
    for device, expected in (("cpu", (4, 2, 2)), ("meta", (4, 4, 4))):  # `meta` stands for a GPU
        seen.clear()
        small_model().to(device).logits(torch.zeros(1, 8, dtype=torch.int64, device=device))
        assert seen == {expected}
