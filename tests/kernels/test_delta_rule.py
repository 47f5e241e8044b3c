"""Gated DeltaNet on packed conversations gives what `transformers` gives on each of them alone."""

from collections.abc import Callable, Sequence

import pytest
import torch
from torch import Tensor

from kernels.delta_rule import CHUNK_TOKENS, packed_convolution, packed_delta_rule

pytestmark = pytest.mark.slow  # `transformers` takes seconds to load

LENGTHS = [
    [[1]],
    [[CHUNK_TOKENS - 1]],
    [[CHUNK_TOKENS, CHUNK_TOKENS], [CHUNK_TOKENS - 1, CHUNK_TOKENS + 1]],
    [[CHUNK_TOKENS + 1, 1, 2, 2 * CHUNK_TOKENS + 5], [3, 3 * CHUNK_TOKENS + 6]],
]
"""For each batch, the lengths of the conversations in each of its rows."""


def positions_of(rows: Sequence[Sequence[int]]) -> Tensor:
    return torch.stack([torch.cat([*map(torch.arange, lengths)]) for lengths in rows])


def each_alone(function: Callable[..., Tensor], rows: Sequence[Sequence[int]], *inputs: Tensor) -> Tensor:
    """The results [B, T, ...] of a function that gets inputs [1, length, ...] of single conversations."""
    lengths = [length for row in rows for length in row]
    parts = zip(*(tensor.flatten(0, 1)[None].split_with_sizes(lengths, dim=1) for tensor in inputs), strict=True)
    return torch.cat([function(*part) for part in parts], dim=1)[0].unflatten(0, (len(rows), -1))  # type: ignore[no-any-return, no-untyped-call]


def assert_same_values_and_gradients(found: Tensor, expected: Tensor, inputs: Sequence[Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)
    gradient = torch.randn_like(expected)
    gradients = (torch.autograd.grad(output, inputs, gradient) for output in (found, expected))
    torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("max_log_decay", [0.02, 20.0], ids=["long memory", "short memory"])
@pytest.mark.parametrize("rows", LENGTHS, ids=str)
def test_the_delta_rule_keeps_conversations_apart(rows: list[list[int]], max_log_decay: float) -> None:
    from transformers.models.qwen3_5.modeling_qwen3_5 import torch_chunk_gated_delta_rule

    def theirs(*inputs: Tensor) -> Tensor:
        output: Tensor = torch_chunk_gated_delta_rule(*inputs, use_qk_l2norm_in_kernel=True)[0]
        return output

    torch.manual_seed(0)
    positions = positions_of(rows)
    heads = [torch.randn(*positions.shape, 2, width) for width in (8, 8, 12)]
    gates = [-max_log_decay * torch.rand(*positions.shape, 2), torch.rand(*positions.shape, 2)]
    queries, keys, values, log_decay, rates = inputs = [tensor.requires_grad_() for tensor in (*heads, *gates)]
    found = packed_delta_rule(queries, keys, values, log_decay, rates, positions)
    assert_same_values_and_gradients(found, each_alone(theirs, rows, *inputs), inputs)


@pytest.mark.parametrize("has_bias", [False, True])
@pytest.mark.parametrize("rows", LENGTHS, ids=str)
def test_the_convolution_keeps_conversations_apart(rows: list[list[int]], has_bias: bool) -> None:
    from transformers.models.qwen3_5.modeling_qwen3_5 import causal_conv1d_fn

    torch.manual_seed(0)
    positions = positions_of(rows)
    x, weight = torch.randn(*positions.shape, 6, requires_grad=True), torch.randn(6, 4, requires_grad=True)
    bias = torch.randn(6, requires_grad=True) if has_bias else None
    expected = each_alone(lambda own: causal_conv1d_fn(own.mT, weight, bias).mT, rows, x)
    inputs = [x, weight] if bias is None else [x, weight, bias]
    assert_same_values_and_gradients(packed_convolution(x, weight, bias, positions), expected, inputs)
