"""Weights as bytes.

Files are in the safetensors format: eight bytes of header length, a JSON header and the raw values. This module does
not use the `safetensors` library, for two reasons. Equal weights must give equal bytes, because peers identify them by
their hash. And headers come from other peers, so their length must be limited before they are parsed.
"""

import json
import math
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, Literal

import torch
from torch import Tensor

from protocol.errors import CheckpointError, DataError
from protocol.run.manifest import Dtype

warnings.filterwarnings("ignore", message="The given buffer is not writable")  # the tensors are not changed

DTYPES = {
    "BOOL": torch.bool, "U8": torch.uint8, "I8": torch.int8, "I16": torch.int16, "I32": torch.int32, "I64": torch.int64,
    "F16": torch.float16, "BF16": torch.bfloat16, "F32": torch.float32, "F64": torch.float64,
}  # fmt: skip
_NAMES = {dtype: name for name, dtype in DTYPES.items()}
_HALF = torch.float16, torch.bfloat16
_MAX_HEADER_BYTES = 8 << 20
_MAX_DIMENSIONS = 8
_CHUNK_BYTES = 4 << 20

Buffer = bytes | bytearray | memoryview
TensorType = Dtype | Literal["q8_0", "q4_0"]


def encode_chunks(tensors: Mapping[str, Tensor], *, metadata: Mapping[str, str] | None = None) -> Iterator[Buffer]:
    """A safetensors file in chunks of at most 4 MiB, its tensors in the order of their names.

    Args:
        tensors: by name, on any device; they must not change until the iterator ends.
        metadata: the header's `__metadata__`.
    """
    ordered = {name: tensors[name] for name in sorted(tensors)}
    yield encode_header(ordered, metadata=metadata)
    for tensor in ordered.values():
        yield from tensor_chunks(tensor)


def encode_header(tensors: Mapping[str, Tensor], *, metadata: Mapping[str, str] | None = None) -> bytes:
    """The beginning of a file that has the values of these tensors, in this order."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    offset = 0
    for name, tensor in tensors.items():
        end = offset + tensor.numel() * tensor.element_size()
        header[name] = {"dtype": _NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=True).encode()
    text += b" " * (-len(text) % 8)  # values start at a multiple of eight, as readers that map the file expect
    return len(text).to_bytes(8, "little") + text


def tensor_chunks(tensor: Tensor) -> Iterator[Buffer]:
    """The bytes of a tensor in chunks of at most 4 MiB. Only one chunk at a time is copied from a GPU."""
    values = tensor.detach().contiguous().view(-1)
    step = _CHUNK_BYTES // tensor.element_size()
    for start in range(0, len(values), step):
        yield values[start : start + step].cpu().view(torch.uint8).numpy().data


def encode_weights(weights: Mapping[str, Tensor], *, metadata: Mapping[str, str] | None = None) -> bytes:
    """A safetensors file as bytes; equal weights give equal bytes."""
    return b"".join(encode_chunks(weights, metadata=metadata))


class Float16OverflowError(DataError):
    """A weight has values that are too large for float16."""


def in_dtype(name: str, weight: Tensor, dtype: Dtype) -> Tensor:
    """The weight `name` in another precision.

    Raises:
        Float16OverflowError: it has values that are too large for float16.
    """
    converted = weight.detach().to(getattr(torch, dtype))
    if dtype == "float16" and not bool(converted.isfinite().all()):
        raise Float16OverflowError(f"{name} has values that are too large for float16; export with --dtype bfloat16")
    return converted


def decode_tensors(data: Buffer) -> dict[str, Tensor]:
    """Read a safetensors file.

    Args:
        data: the whole file. The returned tensors share its memory, so they must not be changed.

    Raises:
        CheckpointError: the header is too long, is not JSON, or does not describe exactly these bytes.
    """
    view = memoryview(data)
    length = int.from_bytes(view[:8], "little")
    if length > min(_MAX_HEADER_BYTES, len(view) - 8):
        raise CheckpointError("weights: the file is cut off or its header is too long; fetch or save them again")
    values = view[8 + length :]
    position = 0
    tensors: dict[str, Tensor] = {}
    try:
        header = json.loads(bytes(view[8 : 8 + length]))
        header.pop("__metadata__", None)
        for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
            (start, end), dtype, shape = entry["data_offsets"], DTYPES[entry["dtype"]], entry["shape"]
            if start != position or len(shape) > _MAX_DIMENSIONS:
                raise ValueError
            flat = torch.frombuffer(values[start:end], dtype=dtype) if end > start else torch.empty(0, dtype=dtype)
            tensors[name] = flat.view(shape)
            position = end
    except AttributeError, LookupError, TypeError, ValueError, RuntimeError:  # all that wrong headers can cause
        raise CheckpointError("weights: the header is damaged; fetch or save them again") from None
    if position != len(values):
        raise CheckpointError("weights: the file is cut off or too long; fetch or save them again")
    return tensors


def decode_metadata(data: Buffer) -> dict[str, str]:
    """The texts in the `__metadata__` of a file that `decode_tensors` has accepted."""
    view = memoryview(data)
    found = json.loads(bytes(view[8 : 8 + int.from_bytes(view[:8], "little")])).get("__metadata__")
    return {key: text for key, text in found.items() if isinstance(text, str)} if isinstance(found, dict) else {}


def decode_weights(data: Buffer, expected: Mapping[str, tuple[int, ...]], *, upcasts: bool = True) -> dict[str, Tensor]:
    """Read model weights from an untrusted source.

    Args:
        expected: shape of every tensor by name, from the manifest's model.
        upcasts: whether to convert 16-bit tensors to fp32, which copies them into RAM.

    Returns:
        Exactly the expected tensors, with finite values. They may share the memory of `data`, so they must not be changed.

    Raises:
        CheckpointError: the file is damaged, has other tensors than expected, or has values that are not finite.
    """
    num_values = sum(math.prod(shape) for shape in expected.values())
    if len(data) > 8 + _MAX_HEADER_BYTES + 4 * num_values:
        raise CheckpointError("weights: the file is longer than this model's weights; use weights of the same run")
    tensors = decode_tensors(data)
    if tensors.keys() != expected.keys():
        raise CheckpointError("weights: the tensors have other names than in this model; use weights of the same run")
    for name, tensor in tensors.items():
        if upcasts and tensor.dtype in _HALF:
            tensors[name] = tensor = tensor.float()
        if tensor.dtype not in (torch.float32, *_HALF) or tuple(tensor.shape) != tuple(expected[name]):
            raise CheckpointError(
                f"weights: {name} has another shape or type than the model; use weights of the same run"
            )
        if tensor.numel() and not all(map(math.isfinite, torch.aminmax(tensor))):  # `isfinite` would need memory
            raise CheckpointError(f"weights: {name} has values that are not finite; use an earlier state")
    return tensors


def file_number(name: str) -> int:
    """The number of the file that has a parameter, if a run starts from the weights of a pretrained model.

    File 0 has embedding, final norm and head; file 1 has layer 0, file 2 has layer 1, and so on.
    """
    return 1 + int(name.split(".")[2]) if name.startswith("model.layers.") else 0
