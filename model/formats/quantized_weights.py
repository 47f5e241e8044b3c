"""Weights in 8 bits, a quarter of their size. New peers start from such a copy of a snapshot (node/checkpoints/snapshots.py).

It is a safetensors file. A tensor with several dimensions is cut into blocks of 128 values, and the last one is padded with
zeros. `NAME` has the int8 codes [blocks, 128], and `NAME:scales` the fp32 factor of each block [blocks, 1]. Other tensors,
such as norms and biases, stay as they are. Equal weights give equal bytes on all machines.
"""

import math
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from model.formats.weights import Buffer, decode_tensors, encode_header, tensor_chunks
from protocol.errors import CheckpointError

BLOCK = 128
BYTES_PER_WEIGHT = 1 + 4 / BLOCK
_MAX_CODE = 127
_SCALES = ":scales"
_CHUNK = 1 << 20
"""Number of values that are quantized at a time. A multiple of BLOCK."""

Shapes = Mapping[str, tuple[int, ...]]


def quantization_error(values: Tensor) -> float:
    """The expected L2 norm of the error if `values`, fp32 [N], are quantized."""
    squares = sum(float(_scales(blocks).double().square().sum()) for blocks in _chunks(values))
    return math.sqrt(squares * BLOCK / 12)


def file_bytes(shapes: Shapes) -> int:
    """The size of the file for a model with these tensors."""
    layout = _layout(shapes)
    return len(encode_header(layout)) + sum(tensor.nbytes for tensor in layout.values())


def encode_quantized(weights: Mapping[str, Tensor]) -> Iterator[Buffer]:
    """The file in chunks. `weights` are finite tensors in RAM, and must not change until the iterator ends."""
    layout = _layout({name: tuple(weight.shape) for name, weight in weights.items()})
    yield encode_header(layout)
    for name in layout:
        if name not in weights:
            for blocks in _chunks(weights[name.removesuffix(_SCALES)]):
                yield from tensor_chunks(_scales(blocks))
        elif layout[name].dtype == torch.int8:
            for blocks in _chunks(weights[name]):
                yield from tensor_chunks((blocks / _scales(blocks)).round_().to(torch.int8))
        else:
            yield from tensor_chunks(weights[name].float())


class QuantizedWeights(Mapping[str, Tensor]):
    """The fp32 weights in a file from an untrusted source. Each is computed when it is read, so they need little memory.

    Args:
        data: the whole file, which must stay unchanged.
        shapes: of the model's tensors, by name.

    Raises:
        CheckpointError: the file is damaged, is of another model, or has values that are not finite.
    """

    def __init__(self, data: Buffer, shapes: Shapes) -> None:
        self._shapes = shapes
        self._stored = decode_tensors(data)
        if _describe(self._stored) != _describe(_layout(shapes)):
            raise CheckpointError("weights: the tensors differ from those of this model; use weights of the same run")
        for name, tensor in self._stored.items():
            largest = tensor if name in shapes else tensor * (_MAX_CODE + 1)
            if tensor.is_floating_point() and not bool(largest.isfinite().all()):
                raise CheckpointError(f"weights: {name} has values that are not finite; use an earlier state")

    def __getitem__(self, name: str) -> Tensor:
        shape, stored = self._shapes[name], self._stored[name]
        if stored.is_floating_point():
            return stored
        return stored.float().mul_(self._stored[name + _SCALES]).view(-1)[: math.prod(shape)].view(shape)

    def __iter__(self) -> Iterator[str]:
        return iter(self._shapes)

    def __len__(self) -> int:
        return len(self._shapes)


def _layout(shapes: Shapes) -> dict[str, Tensor]:
    """The file's tensors without their values, in the order in which they are stored. Each has a multiple of four bytes."""
    layout = {}
    for name, shape in sorted(shapes.items()):
        if len(shape) < 2 or math.prod(shape) < BLOCK or name + _SCALES in shapes:
            layout[name] = torch.empty(shape, dtype=torch.float32, device="meta")
        else:
            num_blocks = math.ceil(math.prod(shape) / BLOCK)
            layout[name] = torch.empty(num_blocks, BLOCK, dtype=torch.int8, device="meta")
            layout[name + _SCALES] = torch.empty(num_blocks, 1, dtype=torch.float32, device="meta")
    return layout


def _describe(tensors: Mapping[str, Tensor]) -> dict[str, tuple[torch.dtype, torch.Size]]:
    return {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}


def _chunks(values: Tensor) -> Iterator[Tensor]:
    """All values in order, as tensors [blocks, 128]."""
    for chunk in torch.split(values.reshape(-1), _CHUNK):
        yield torch.nn.functional.pad(chunk.float(), (0, -len(chunk) % BLOCK)).view(-1, BLOCK)


def _scales(blocks: Tensor) -> Tensor:
    return (blocks.abs().amax(dim=1, keepdim=True) * (1 / _MAX_CODE)).clamp_(min=torch.finfo(torch.float32).tiny)
