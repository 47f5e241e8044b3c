"""Reads matrices that bitsandbytes has saved in NF4, with or without double quantization (QLoRA, arXiv 2305.14314).

Every peer must get the same bytes. The kernels of bitsandbytes differ between machines, so this module uses only table lookups
and single products and sums in fp32, whose results IEEE 754 defines.
"""

import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from model.architectures.layers.frozen_matrix import NF4_BLOCK, PIECE_VALUES, FrozenMatrix
from protocol.errors import DataError

STATE_SUFFIX = ".quant_state.bitsandbytes__nf4"
PART_SUFFIXES = STATE_SUFFIX, ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map"
"""The tensors that belong to a weight have its name, followed by these."""
_BLOCK_SIZES = 64, 128, 256, 512, 1024, 2048, 4096


class Nf4Weight(NamedTuple):
    """A matrix [out, in]. `packed` has two indices into the 16 `levels` per byte, and `scales` one factor per NF4_BLOCK."""

    packed: Tensor
    scales: Tensor
    levels: Tensor
    shape: torch.Size

    def frozen(self) -> FrozenMatrix | None:
        """The same values; None if a `FrozenMatrix` in 4 bits cannot have this shape."""
        if self.shape.numel() % NF4_BLOCK or self.shape[1] % 2:
            return None
        return FrozenMatrix(self.packed.view(self.shape[0], -1), self.scales)

    def pieces(self) -> Iterator[Tensor]:
        """The dequantized values in fp32, as consecutive vectors."""
        for start in range(0, self.shape.numel(), PIECE_VALUES):
            num_values = min(PIECE_VALUES, self.shape.numel() - start)
            packed = self.packed[start // 2 :][: PIECE_VALUES // 2]
            indices = torch.stack([packed >> 4, packed & 15], dim=1).flatten()[:num_values]
            scales = self.scales[start // NF4_BLOCK :][: PIECE_VALUES // NF4_BLOCK]
            yield self.levels[indices.int()] * scales.repeat_interleave(NF4_BLOCK)[:num_values]


def read_nf4(tensors: Mapping[str, Tensor], name: str, *, model: str) -> Nf4Weight:
    """The weight `name` among the tensors of a published model. Raises DataError if its parts do not fit together."""
    try:
        state = json.loads(tensors[name + STATE_SUFFIX].numpy().tobytes())
        shape = torch.Size(state["shape"])
        packed = tensors[name].flatten().view(torch.uint8)  # `bnb_4bit_quant_storage` can give it any dtype
        if len(shape) != 2 or min(shape) < 1 or len(packed) != (shape.numel() + 1) // 2:
            raise ValueError
        if state["blocksize"] not in _BLOCK_SIZES or state.get("nested_blocksize", NF4_BLOCK) not in _BLOCK_SIZES:
            raise ValueError
        scales = tensors[name + ".absmax"].flatten()
        if "nested_offset" in state:
            factors = _repeated(tensors[name + ".nested_absmax"], state["nested_blocksize"], length=len(scales))
            scales = tensors[name + ".nested_quant_map"].float().view(256)[scales.int()] * factors
            scales += torch.tensor(state["nested_offset"], dtype=torch.float32)
        scales = _repeated(scales, state["blocksize"] // NF4_BLOCK, length=-(-shape.numel() // NF4_BLOCK))
        return Nf4Weight(packed, scales, tensors[name + ".quant_map"].float().view(16), shape)
    except (ArithmeticError, LookupError, TypeError, ValueError, RuntimeError):
        raise DataError(f"{model}: the 4-bit weight {name} is damaged; download the model again") from None


def _repeated(factors: Tensor, times: int, *, length: int) -> Tensor:
    if factors.shape != (-(-length // times),) or not factors.is_floating_point():
        raise ValueError
    return factors.float().repeat_interleave(times)[:length]
