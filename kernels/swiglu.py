"""SwiGLU's product silu(gate) · up, and its gradient. Neither operation uses autograd.

N tokens, I the width of the feed-forward layer. `gate_up` [N, 2·I] has the gate in the first half of each row.
"""

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.operation import HALVES, Operation, in_triton, random_rows


def _swiglu(gate_up: Tensor) -> Tensor:
    """The product [N, I]."""
    gate, up = gate_up.chunk(2, dim=1)
    return F.silu(gate).mul_(up)


def _swiglu_backward(gate_up: Tensor, grad: Tensor) -> tuple[Tensor, Tensor]:
    """The gradient of `gate_up` from that of the product. Also the product itself, so the forward pass need not keep it."""
    gate, up = gate_up.chunk(2, dim=1)
    grad_gate_up = torch.empty_like(gate_up)
    grad_gate, grad_up = grad_gate_up.chunk(2, dim=1)
    activated = F.silu(gate)
    torch.mul(activated, grad, out=grad_up)
    torch.ops.aten.silu_backward(grad * up, gate, grad_input=grad_gate)
    return grad_gate_up, activated.mul_(up)


def _example(*tensors: Tensor) -> list[Tensor]:
    return [random_rows(tensor.detach(), seed=seed) for seed, tensor in enumerate(tensors)]


def _has_16_bits(gate_up: Tensor, *others: Tensor) -> bool:
    return gate_up.dtype in HALVES


swiglu = Operation(_swiglu, _example, in_triton("swiglu.swiglu", _has_16_bits))
swiglu_backward = Operation(_swiglu_backward, _example, in_triton("swiglu.swiglu_backward", _has_16_bits))
