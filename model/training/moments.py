"""Stores the moment estimates of an optimizer in 32 bits per value, or in 8.

The 8-bit format is that of bitsandbytes (arXiv 2110.02861): blocks of 256 values share a scale, and the levels are
denser near zero. Only its rounding is used, not its optimizers. They lack Muon, do not run on Apple's GPUs, and would
lose the small steps of 16-bit weights. Of the mean square, the root is stored, so that it is never rounded to zero
while the mean gradient is not.
"""

import functools
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from kernels.blockwise import STATE_BLOCK, dequantize_8bit, dynamic_levels, quantize_8bit

State = dict[str, Tensor]
"""The state of one parameter. An 8-bit moment `name` has its scales under `name_scales`."""

MEAN, MEAN_SQUARE, MOMENTUM = "exp_avg", "exp_avg_sq", "momentum_buffer"
_MIN_VALUES = 4096
"""Smaller parameters keep 32 bits."""
CHUNK_VALUES = 1 << 24
"""Large moments are converted in chunks of this size, a multiple of STATE_BLOCK."""
_ALL = slice(0, None)


def moment_bytes(num_values: int, *, bits: int) -> int:
    """The size of one moment of a parameter."""
    return num_values + 4 * -(-num_values // STATE_BLOCK) if bits == 8 and num_values >= _MIN_VALUES else 4 * num_values


def chunks_of(parameter: Tensor) -> list[slice]:
    """Spans of the flattened parameter in which its moments can be read and written."""
    return [slice(first, first + CHUNK_VALUES) for first in range(0, parameter.numel(), CHUNK_VALUES)]


class Moments:
    """Makes, reads and writes moments on one device.

    Args:
        bits: 32 or 8, for new moments. Both kinds can be read.
        stored_on: where new moments are kept; by default on `device`.
    """

    def __init__(self, device: torch.device, *, bits: int, stored_on: torch.device | None = None) -> None:
        self._device = device
        self._stored_on = stored_on or device
        self._bits = bits

    def zeros(self, name: str, shape: torch.Size) -> State:
        """The entries of a new moment."""
        if moment_bytes(shape.numel(), bits=self._bits) == 4 * shape.numel():
            return {name: torch.zeros(shape, device=self._stored_on)}
        return {
            name: torch.zeros(shape, dtype=torch.uint8, device=self._stored_on),
            f"{name}_scales": torch.zeros(-(-shape.numel() // STATE_BLOCK), device=self._stored_on),
        }

    def read(self, state: Mapping[str, Tensor], name: str, chunk: slice = _ALL) -> Tensor:
        """A chunk of a flattened moment in fp32. Call `write` after changing it."""
        stored = state[name].view(-1)[chunk].to(self._device)
        if stored.dtype != torch.uint8:
            return stored
        values = dequantize_8bit(stored, _scales(state, name, chunk).to(self._device), self._levels[_is_square(name)])
        return values.square_() if _is_square(name) else values

    def write(self, state: State, name: str, values: Tensor, chunk: slice = _ALL) -> None:
        """Store a chunk of a flattened moment."""
        stored = state[name].view(-1)[chunk]
        if stored.dtype != torch.uint8:
            if values.untyped_storage() is not stored.untyped_storage():
                stored.copy_(values)
            return
        codes, scales = quantize_8bit(values.sqrt() if _is_square(name) else values, self._levels[_is_square(name)])
        stored.copy_(codes)
        _scales(state, name, chunk).copy_(scales)

    def read_stacked(self, states: Sequence[State], name: str) -> Tensor:
        """`read` for parameters of one shape, as the rows of a matrix. Call `write_stacked` after changing it."""
        rows = [self.read(state, name) for state in states]
        return torch.stack(rows) if len(rows) > 1 else rows[0][None]

    def write_stacked(self, states: Sequence[State], name: str, rows: Tensor) -> None:
        """Store the result of `read_stacked`."""
        if len(states) > 1 and all(
            (state[name].dtype, state[name].device) == (rows.dtype, rows.device) for state in states
        ):
            torch._foreach_copy_([state[name].view(-1) for state in states], list(rows))  # few launches
            return
        for state, row in zip(states, rows, strict=True):
            self.write(state, name, row)

    def convert(self, saved: Mapping[str, Tensor]) -> State:
        """A copy of a state from any device and in any format, in the place and the format of new moments."""
        state = {key: value.to(self._device, copy=True) for key, value in saved.items() if value.ndim == 0}
        for name in [key for key in saved if key not in state and not key.endswith("_scales")]:
            state |= self.zeros(name, saved[name].shape)
            for chunk in chunks_of(saved[name]):
                self.write(state, name, self.read(saved, name, chunk), chunk)
        return state

    @functools.cached_property
    def _levels(self) -> dict[bool, Tensor]:
        """The 256 levels, by whether the moment is a mean square, which needs no sign."""
        return {is_square: dynamic_levels(is_signed=not is_square).to(self._device) for is_square in (False, True)}


def _is_square(name: str) -> bool:
    return name.endswith("_sq")


def _scales(state: Mapping[str, Tensor], name: str, chunk: slice) -> Tensor:
    return state[f"{name}_scales"][chunk.start // STATE_BLOCK : chunk.stop and chunk.stop // STATE_BLOCK]
