"""The frozen experts of a mixture of experts.

`transformers` keeps a layer's experts in tensors [experts, out, in], and computes only in the dtype of these. Ours may have
4 bits (frozen_matrix.py), and are converted for each matmul.

The tokens are sorted by their experts, so that one call multiplies with all experts. That call waits for a GPU once, as torch's
`grouped_mm` does on consumer GPUs. All experts write into one tensor, because many small ones would fragment a CPU's heap.

N tokens, K experts per token, S = N · K rows, E experts, W width.
"""

import itertools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from kernels.int8 import quantize
from kernels.threads import in_threads
from model.architectures.layers.frozen_matrix import SCALES_SUFFIX, FrozenMatrix, matmul, matmul_transposed
from model.architectures.layers.precision import matmul_dtype
from model.hardware.mapped_memory import release_pages

GPU_CHUNK_VALUES = 1 << 26
"""A GPU converts consecutive experts together, up to this many values. A call for each would keep it waiting for Python."""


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
    """Quantize the frozen float experts for passes in int8, which they use only after this. Returns the weights that were read."""
    read = []
    for experts in filter(has_experts, model.modules()):
        prepared = {}
        for name, weight in expert_weights(experts).items():
            if weight.is_floating_point() and not weight.requires_grad:
                values, scales = quantize(weight.flatten(0, 1))
                prepared[name] = FrozenMatrix(values.view(weight.shape), scales)
                release_pages(weight)
                read.append(weight)
        vars(experts).update(int8_weights=prepared, uses_int8=False)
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
        matrices = getattr(experts, name), getattr(experts, name + SCALES_SUFFIX, None)
        if getattr(experts, "uses_int8", False):
            matrices = experts.int8_weights.get(name, matrices)
        product: Tensor = _ExpertMatmul.apply(rows, ends, *matrices, experts.is_transposed)
        return product + getattr(experts, f"{name}_bias").to(product.dtype)[numbers] if experts.has_bias else product

    name, activation = ("gate_up_proj", experts._apply_gate) if experts.has_gate else ("up_proj", experts.act_fn)
    outputs = project(name, hidden_states.index_select(0, order // top_k_index.shape[1]))
    outputs = project("down_proj", activation(outputs))
    if getattr(experts, "has_post_expert_norm", False):
        outputs = experts.post_expert_norm(outputs)
    by_token = outputs.index_select(0, order.argsort()).view(*top_k_index.shape, -1)
    return (by_token * top_k_weights[..., None].to(by_token.dtype)).sum(dim=1, dtype=hidden_states.dtype)


def _expert_matmul(rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_transposed: bool) -> Tensor:
    """Multiply each of the `rows` [S, in] with the matrix of its expert, without autograd.

    Args:
        ends: int64 [E], the row after the last one of each expert.
        values, scales: a `FrozenMatrix` of the shape [E, out, in], or [E, in, out] if `is_transposed`.
    """
    matrices = FrozenMatrix(values, scales)
    product = _empty_product(rows, ends, values, scales, is_transposed)
    spans = rows_of_experts(ends)
    if rows.is_cpu:
        multiply = matmul_transposed if is_transposed == matrices.is_mxfp4 else matmul

        @torch.no_grad()  # in each thread
        def compute(number: int) -> None:
            product[spans[number]] = multiply(rows[spans[number]], *matrices.expert(number))

        # Each thread takes whole experts, so that a converted matrix is still in its cache for the matmul.
        in_threads(compute, [*spans], max_workers=len(spans))
        return product
    for numbers in _consecutive(spans, max_size=max(1, GPU_CHUNK_VALUES // matrices.shape[1:].numel())):
        converted = matrices.part(numbers[0], numbers[-1] + 1).dequantize(rows.dtype)
        for number, matrix in zip(numbers, converted if is_transposed else converted.mT, strict=True):
            torch.mm(rows[spans[number]], matrix, out=product[spans[number]])
        del converted, matrix  # before the next ones need as much memory
    return product


def rows_of_experts(ends: Tensor) -> dict[int, slice]:
    """The rows of each expert that has any, by its number. This waits for a GPU."""
    spans = itertools.pairwise([0, *ends.tolist()])
    return {number: slice(start, end) for number, (start, end) in enumerate(spans) if start < end}


def _consecutive(numbers: dict[int, slice], *, max_size: int) -> Iterator[list[int]]:
    """Divide rising numbers into lists without gaps."""
    for _, pairs in itertools.groupby(enumerate(numbers), key=lambda pair: (pair[1] - pair[0], pair[1] // max_size)):
        yield [number for _, number in pairs]


def _empty_product(rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_transposed: bool) -> Tensor:
    return rows.new_empty(rows.shape[0], FrozenMatrix(values, scales).shape[2 if is_transposed else 1])


# The compiler cannot trace code that depends on the values of `ends`, so it gets an operator.
_opaque_expert_matmul = torch.library.custom_op("llm_node::expert_matmul", _expert_matmul, mutates_args=())
_opaque_expert_matmul.register_fake(_empty_product)


class _ExpertMatmul(torch.autograd.Function):
    """`_expert_matmul`. The backward pass keeps neither the rows nor converted weights."""

    @staticmethod
    def forward(
        ctx: Any, rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_transposed: bool
    ) -> Tensor:
        ctx.arguments = ends, values, scales, not is_transposed
        compute = _opaque_expert_matmul if torch.compiler.is_compiling() else _expert_matmul
        return compute(rows.to(matmul_dtype(rows)), ends, values, scales, is_transposed)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None, None, None]:
        compute = _opaque_expert_matmul if torch.compiler.is_compiling() else _expert_matmul
        return compute(grads[0], *ctx.arguments), None, None, None, None
