"""`swiglu` and `swiglu_backward` (kernels/swiglu.py), each in one kernel."""

import torch
import triton
import triton.language as tl
from torch import Tensor

_BLOCK = 1024


@triton.jit
def _swiglu(gate_up, grad, gated, grad_gate_up, width, BLOCK: tl.constexpr):
    num_blocks = tl.cdiv(width, BLOCK)
    row = (tl.program_id(0) // num_blocks).to(tl.int64)
    columns = tl.program_id(0) % num_blocks * BLOCK + tl.arange(0, BLOCK)
    inside = columns < width
    of_gate = 2 * row * width + columns
    gate = tl.load(gate_up + of_gate, inside).to(tl.float32)
    up = tl.load(gate_up + of_gate + width, inside).to(tl.float32)
    sigmoid = tl.sigmoid(gate)
    tl.store(gated + row * width + columns, gate * sigmoid * up, inside)
    if grad is not None:
        of_gated = tl.load(grad + row * width + columns, inside).to(tl.float32)
        tl.store(grad_gate_up + of_gate, of_gated * up * sigmoid * (1 + gate * (1 - sigmoid)), inside)
        tl.store(grad_gate_up + of_gate + width, of_gated * gate * sigmoid, inside)


def _launch(gate_up: Tensor, grad: Tensor | None, grad_gate_up: Tensor | None) -> Tensor:
    gated = gate_up.new_empty(len(gate_up), width := gate_up.shape[1] // 2)
    _swiglu[(len(gated) * triton.cdiv(width, _BLOCK),)](gate_up.contiguous(), grad, gated, grad_gate_up, width, _BLOCK)
    return gated


def swiglu(gate_up: Tensor) -> Tensor:
    return _launch(gate_up, None, None)


def swiglu_backward(gate_up: Tensor, grad: Tensor) -> tuple[Tensor, Tensor]:
    grad_gate_up = torch.empty_like(gate_up, memory_format=torch.contiguous_format)
    return grad_gate_up, _launch(gate_up, grad.contiguous(), grad_gate_up)
