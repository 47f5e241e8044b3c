"""Pretrained weights in 4 bits. This reads the MXFP4 of gpt-oss, and the NF4 (QLoRA, arXiv 2305.14314) that bitsandbytes has
saved, with or without double quantization. It quantizes other weights to NF4 as bitsandbytes does without that.

Every peer must get the same bytes. The kernels of bitsandbytes differ between machines, so this module uses only table lookups,
comparisons and single operations in fp32, whose results IEEE 754 defines.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from kernels.blockwise import MXFP4_BLOCK, NF4_BLOCK, NF4_LEVELS
from kernels.frozen_matrix import CHUNK_VALUES, FrozenMatrix
from protocol.errors import DataError

STATE_SUFFIX = ".quant_state.bitsandbytes__nf4"
EXPONENTS_SUFFIX = ".mxfp4_exponents"
PART_SUFFIXES = STATE_SUFFIX, EXPONENTS_SUFFIX, ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map"
"""The tensors that belong to a weight have its name, followed by these."""
_BLOCK_SIZES = 64, 128, 256, 512, 1024, 2048, 4096
_LEVELS = np.array(NF4_LEVELS, dtype=np.float32)
_CACHED_BLOCKS = 4096
"""So many blocks stay in a core's cache during the many passes of quantizing."""


class Nf4Weight(NamedTuple):
    """A matrix [out, in]. `packed` has two indices into the 16 `levels` per byte, and `scales` one factor per NF4_BLOCK."""

    packed: Tensor
    scales: Tensor
    levels: Tensor
    shape: torch.Size

    def frozen(self) -> FrozenMatrix:
        """The weight as a run stores it. Its shape must pass `fits_nf4`."""
        return FrozenMatrix(self.packed.view(self.shape[0], -1), self.scales)

    def chunks(self) -> Iterator[Tensor]:
        """The dequantized values in fp32, as consecutive vectors."""
        for start in range(0, self.shape.numel(), CHUNK_VALUES):
            num_values = min(CHUNK_VALUES, self.shape.numel() - start)
            packed = self.packed[start // 2 :][: CHUNK_VALUES // 2]
            indices = torch.stack([packed >> 4, packed & 15], dim=1).flatten()[:num_values]
            scales = self.scales[start // NF4_BLOCK :][: CHUNK_VALUES // NF4_BLOCK]
            yield self.levels[indices.int()] * scales.repeat_interleave(NF4_BLOCK)[:num_values]


class Mxfp4Weight(NamedTuple):
    """Experts [E, in, out], with the methods of `Nf4Weight`. `blocks` is [E, out, in / 32, 16]. Each block has one exponent."""

    blocks: Tensor
    exponents: Tensor

    @property
    def shape(self) -> torch.Size:
        return self.frozen().shape

    def frozen(self) -> FrozenMatrix:
        return FrozenMatrix(self.blocks.flatten(2), self.exponents.flatten())

    def chunks(self) -> Iterator[Tensor]:
        matrices = self.frozen()
        return (matrices.expert(number).dequantize(torch.float32).flatten() for number in range(len(self.blocks)))


def mxfp4_names(names: Collection[str]) -> dict[str, str]:
    """New names for the tensors of MXFP4 weights: the weight's own for `NAME_blocks`, and one of its parts for `NAME_scales`."""
    weights = [name.removesuffix("_blocks") for name in names if name.endswith("_blocks")]
    return {
        old: new
        for name in weights
        if f"{name}_scales" in names
        for old, new in ((f"{name}_blocks", name), (f"{name}_scales", name + EXPONENTS_SUFFIX))
    }


def read_mxfp4(tensors: Mapping[str, Tensor], name: str, *, model: str) -> Mxfp4Weight:
    """Like `read_nf4`, for tensors with `mxfp4_names`."""
    blocks, exponents = weight = Mxfp4Weight(tensors[name], tensors[name + EXPONENTS_SUFFIX])
    has_shapes = exponents.ndim == 3 and exponents.numel() and blocks.shape == (*exponents.shape, MXFP4_BLOCK // 2)
    if not has_shapes or {blocks.dtype, exponents.dtype} != {torch.uint8}:
        raise _damaged(name, model=model)
    return weight


def nf4_scales(values: Tensor) -> Tensor:
    """The fp32 scale of each block of NF4_BLOCK values."""
    pieces = torch.split(values.view(-1, NF4_BLOCK), _CACHED_BLOCKS)
    return torch.cat([blocks.float().abs().amax(dim=1) for blocks in pieces])


def nf4_codes(values: Tensor) -> Tensor:
    """For each scaled value the index of the nearest level, two per byte."""
    return torch.cat([*map(_codes, torch.split(values.view(-1, NF4_BLOCK), _CACHED_BLOCKS))])


def _codes(blocks: Tensor) -> Tensor:
    blocks = blocks.to(torch.float32, copy=True)
    # bitsandbytes multiplies by the reciprocal. A division would round some values to the other level.
    factors = nf4_scales(blocks).clamp(min=torch.finfo(torch.float32).tiny).reciprocal()
    scaled = blocks.mul_(factors[:, None]).flatten().numpy()
    indices = np.zeros(len(scaled), np.uint8)
    for midpoint in (_LEVELS[:-1] + _LEVELS[1:]) / 2:  # faster than a binary search
        indices += (scaled > midpoint).view(np.uint8)
    pairs = indices.view("<u2")
    return torch.from_numpy((pairs << 4 | pairs >> 8).astype(np.uint8))


def read_nf4(tensors: Mapping[str, Tensor], name: str, *, model: str) -> Nf4Weight:
    """The weight `name` among the tensors of a pretrained model. Raises DataError if its parts do not fit together."""
    try:
        state = json.loads(tensors[name + STATE_SUFFIX].numpy().tobytes())
        shape = torch.Size(state["shape"])
        packed = tensors[name].flatten().view(torch.uint8)  # `bnb_4bit_quant_storage` can give it any dtype
        if min(shape) < 1 or len(packed) != (shape.numel() + 1) // 2:
            raise ValueError
        if state["blocksize"] not in _BLOCK_SIZES or state.get("nested_blocksize", NF4_BLOCK) not in _BLOCK_SIZES:
            raise ValueError
        scales = tensors[name + ".absmax"].flatten()
        if "nested_offset" in state:
            factors = _repeat(tensors[name + ".nested_absmax"], state["nested_blocksize"], length=len(scales))
            scales = tensors[name + ".nested_quant_map"].float().view(256)[scales.int()] * factors
            scales += torch.tensor(state["nested_offset"], dtype=torch.float32)
        scales = _repeat(scales, state["blocksize"] // NF4_BLOCK, length=-(-shape.numel() // NF4_BLOCK))
        weight = Nf4Weight(packed, scales, tensors[name + ".quant_map"].float().view(16), shape)
    except ArithmeticError, LookupError, TypeError, ValueError, RuntimeError:
        raise _damaged(name, model=model) from None
    if len(shape) != 2:
        raise unreadable_layout(name, model=model)
    return weight


def _damaged(name: str, *, model: str) -> DataError:
    return DataError(f"{model}: the 4-bit weight {name} is damaged; download the model again")


def unreadable_layout(name: str, *, model: str) -> DataError:
    """The error for intact weights that a program has split, joined or renamed to quantize them, as is usual for experts."""
    return DataError(
        f"{model} stores 4-bit weights such as {name} in a layout that llm-node cannot read; use its version in 16 bits"
    )


def _repeat(factors: Tensor, times: int, *, length: int) -> Tensor:
    if factors.shape != (-(-length // times),) or not factors.is_floating_point():
        raise ValueError
    return factors.float().repeat_interleave(times)[:length]
