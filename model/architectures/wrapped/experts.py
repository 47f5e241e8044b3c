"""The frozen experts of a mixture of experts, on a CPU or on a GPU that does not compute in bf16.

`transformers` keeps a layer's experts in tensors [experts, out, in], and computes in the dtype of these. Most CPUs and older GPUs
are slow in bf16, and a copy in fp32 would double the memory and could not be streamed.
So each expert is converted only for its matmul.

N tokens, K experts per token, W width.
"""

from typing import Any

import torch
from torch import Tensor, nn

from model.architectures.layers.frozen_matrix import frozen_matmul
from model.architectures.layers.precision import matmul_dtype


def has_experts(module: nn.Module) -> bool:
    """Whether this module holds experts with the common interface of `transformers`."""
    return hasattr(module, "has_gate")


def forward_of_experts(experts: Any, /, *arguments: Tensor, **named: Tensor) -> Any:
    """Replaces the forward pass of a module that `has_experts`."""
    weight = experts.down_proj
    hidden = arguments[0] if arguments else named["hidden_states"]
    avoids_bf16 = weight.dtype == torch.bfloat16 and matmul_dtype(hidden) != torch.bfloat16
    if (weight.is_cpu or avoids_bf16) and not weight.requires_grad:
        return _mix_experts(experts, *arguments, **named)
    return type(experts).forward(experts, *arguments, **named)


def _mix_experts(experts: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    """The weighted sum [N, W] of the outputs of each token's experts [N, K]."""
    mixed = torch.zeros_like(hidden_states)
    for number in sorted({*top_k_index.flatten().tolist()}):
        tokens, choices = torch.where(top_k_index == number)
        output = _output(experts, number, hidden_states[tokens]) * top_k_weights[tokens, choices, None]
        mixed.index_add_(0, tokens, output.to(mixed.dtype))
    return mixed


def _output(experts: Any, number: int, hidden: Tensor) -> Tensor:
    def project(name: str, input: Tensor) -> Tensor:
        weight = getattr(experts, name)[number]
        product = frozen_matmul(input, weight.T if experts.is_transposed else weight)
        return product + getattr(experts, f"{name}_bias")[number] if experts.has_bias else product

    name, activation = ("gate_up_proj", experts._apply_gate) if experts.has_gate else ("up_proj", experts.act_fn)
    output = project("down_proj", activation(project(name, hidden)))
    return experts.post_expert_norm(output) if getattr(experts, "has_post_expert_norm", False) else output
