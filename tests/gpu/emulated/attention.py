"""`scaled_dot_product_attention` on the emulated GPU. Like torch on CUDA, it chooses among the backends that are enabled."""

from typing import Any, cast

import torch
from torch import Tensor
from torch.nn import functional as F

from tests.gpu.emulated.kernels import require_dtype
from tests.gpu.emulated.private import ATEN, TORCH_C
from tests.gpu.emulated.spec import GpuSpec


def attention(spec: GpuSpec, query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Use the fused kernel if possible. Otherwise use plain operations, which keep the attention weights."""
    require_dtype(spec, query.dtype)
    if not query.dtype == key.dtype == value.dtype:
        raise RuntimeError("Expected query, key, and value to have the same dtype")
    if query.shape[-3] != key.shape[-3] and key.shape[-3] != 1 and not kwargs.get("enable_gqa"):
        raise RuntimeError("Expected query, key, and value to have the same number of heads")
    mask, *options = args or (None,)
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=query.dtype).masked_fill_(~mask, -torch.inf)
    # FlashAttention needs 16 bits and a GPU of the generations with bf16, and takes no mask. Only it takes shared keys.
    has_flash = TORCH_C._get_flash_sdp_enabled() and spec.has_bf16 and query.dtype.itemsize == 2 and mask is None
    may_fuse = has_flash or (TORCH_C._get_mem_efficient_sdp_enabled() and query.shape[-3] == key.shape[-3])
    if mask is not None:
        mask = mask.clone() if any(stride % 8 for stride in mask.stride()[:-1]) else mask  # torch aligns its rows
    has_one_width = query.shape[-1] == value.shape[-1]  # the CPU's fused kernel needs this, unlike CUDA's
    if spec.has_fused_attention and may_fuse and query.ndim == 4 and has_one_width:
        fused = ATEN._scaled_dot_product_flash_attention_for_cpu
        output, _ = fused(query, key, value, *options, attn_mask=mask, scale=kwargs.get("scale"))
    elif TORCH_C._get_math_sdp_enabled():
        output, _ = ATEN._scaled_dot_product_attention_math(query, key, value, mask, *options, **kwargs)
    else:
        raise RuntimeError("No available kernel. Aborting execution.")
    return cast(Tensor, output)


def varlen_attention(
    query: Tensor, key: Tensor, value: Tensor, starts: Tensor, *lengths: Any, **options: Any
) -> Tensor:
    """As the documentation of `varlen_attn` describes it. Tokens beyond the longest length that it is told get NaN."""
    assert (starts.dtype, options["window_size"][1]) == (torch.int32, 0)
    places = torch.arange(len(query), device=query.device)
    numbers = torch.searchsorted(starts.long(), places, right=True)
    distances = places[:, None] - places
    left = options["window_size"][0]
    mask = (numbers[:, None] == numbers) & (distances >= 0) & (distances <= (left if left >= 0 else len(query)))
    heads = [rows.transpose(0, 1)[None] for rows in (query, key, value)]
    mixed = F.scaled_dot_product_attention(heads[0], heads[1], heads[2], mask, scale=options["scale"], enable_gqa=True)
    is_left_out = (places - starts[numbers - 1] >= lengths[1]) | (numbers == len(starts))
    return (
        mixed[0].transpose(0, 1)
        + torch.zeros_like(is_left_out, dtype=mixed.dtype).masked_fill(is_left_out, torch.nan)[:, None, None]
    )
