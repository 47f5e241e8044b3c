"""The frozen experts of a mixture of experts.

`transformers` keeps a layer's experts in tensors [experts, out, in], and computes only in the dtype of these. Ours may have
4 bits (kernels/frozen_matrix.py). The tokens are sorted by their experts, so that one `grouped_matmul` multiplies with all.

N tokens, K experts per token, S = N · K rows, E experts, W width.
"""

from typing import Any

import torch
from torch import Tensor, nn

from kernels.frozen_matrix import SCALES_SUFFIX, FrozenMatrix
from kernels.grouped_matmul import grouped_matmul
from kernels.int8 import quantize
from model.architectures.layers.precision import matmul_dtype
from model.hardware.mapped_memory import release_pages


def has_experts(module: nn.Module) -> bool:
    """Whether this module holds experts with the common interface of `transformers`."""
    return hasattr(module, "has_gate")


def expert_weights(model: nn.Module) -> dict[str, Tensor]:
    """The tensors that have one matrix for each expert, by name."""
    owners = ((name, module) for name, module in model.named_modules() if has_experts(module))
    return {
        name: weight
        for prefix, module in owners
        for name, weight in module.named_parameters(prefix, recurse=False)
        if weight.ndim == 3
    }


def prepare_int8_experts(model: nn.Module) -> list[Tensor]:
    """Quantize the frozen float experts for all later passes with gradients. Returns the weights that were read."""
    read = []
    for experts in filter(has_experts, model.modules()):
        prepared = {}
        for name, weight in expert_weights(experts).items():
            if weight.is_floating_point() and not weight.requires_grad:
                values, scales = quantize(weight.flatten(0, 1))
                prepared[name] = FrozenMatrix(values.view(weight.shape), scales)
                release_pages(weight)
                read.append(weight)
        vars(experts)["int8_weights"] = prepared
    return read


def forward_of_experts(experts: Any, /, *arguments: Tensor, **named: Tensor) -> Any:
    """Replaces the forward pass of a module that `has_experts`."""
    forward = type(experts).forward if experts.down_proj.requires_grad else _mix_experts
    return forward(experts, *arguments, **named)


def _mix_experts(experts: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    """The weighted sum [N, W] of the outputs of each token's experts [N, K]."""
    numbers, order = top_k_index.flatten().sort()
    ends = torch.searchsorted(numbers, torch.arange(len(experts.down_proj), device=numbers.device), right=True)

    def project(name: str, rows: Tensor) -> Tensor:
        matrices = FrozenMatrix(getattr(experts, name), getattr(experts, name + SCALES_SUFFIX, None))
        if torch.is_grad_enabled():
            matrices = getattr(experts, "int8_weights", {}).get(name, matrices)
        product: Tensor = _ExpertMatmul.apply(rows, ends, *matrices, experts.is_transposed != matrices.is_mxfp4)
        return product + getattr(experts, f"{name}_bias").to(product.dtype)[numbers] if experts.has_bias else product

    name, activation = ("gate_up_proj", experts._apply_gate) if experts.has_gate else ("up_proj", experts.act_fn)
    places = torch.empty_like(order).scatter_(0, order, torch.arange(len(order), device=order.device))
    outputs = project(name, _Reordered.apply(hidden_states.to(matmul_dtype(hidden_states)), order, places))
    outputs = project("down_proj", activation(outputs))
    if getattr(experts, "has_post_expert_norm", False):
        outputs = experts.post_expert_norm(outputs)
    by_token: Tensor = _Reordered.apply(outputs, places, order).view(*top_k_index.shape, -1)
    return (by_token * top_k_weights[..., None].to(by_token.dtype)).sum(dim=1, dtype=hidden_states.dtype)


class _Reordered(torch.autograd.Function):
    """Repeats each row equally often, and puts the copies into an `order` [S] whose `inverse` is known.

    The backward pass of `index_select` would use atomic additions in 16 bits.
    """

    @staticmethod
    def forward(ctx: Any, rows: Tensor, order: Tensor, inverse: Tensor) -> Tensor:
        ctx.save_for_backward(inverse)
        ctx.num_copies = len(order) // len(rows)
        return rows.index_select(0, order // ctx.num_copies)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None]:
        grad = grads[0].index_select(0, ctx.saved_tensors[0])
        return grad if ctx.num_copies == 1 else grad.view(-1, ctx.num_copies, grad.shape[1]).sum(dim=1), None, None


class _ExpertMatmul(torch.autograd.Function):
    """`grouped_matmul`. The backward pass keeps neither the rows nor converted weights."""

    @staticmethod
    def forward(
        ctx: Any, rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_inner_first: bool
    ) -> Tensor:
        ctx.arguments = ends, values, scales, not is_inner_first
        return grouped_matmul(rows.to(matmul_dtype(rows)), ends, values, scales, is_inner_first)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None, None, None]:
        return grouped_matmul(grads[0], *ctx.arguments), None, None, None, None
