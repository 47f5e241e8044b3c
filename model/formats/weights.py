"""Weights as bytes, and the initial weights of a run.

Files are in the safetensors format: eight bytes of header length, a JSON header and the raw values. This module does
not use the `safetensors` library, for two reasons. Equal weights must give equal bytes, because peers identify them by
their hash. And headers come from other peers, so their length must be limited before they are parsed.

Initial weights have the same bits on every machine. torch's random generators differ between versions, so the values
come from numpy's Philox generator, whose output is fixed. Each 32 bits of it give an odd integer between −2²⁴ and 2²⁴,
which fp32 holds exactly and which is multiplied by a constant. Each parameter has its own generator, seeded with the
run's seed and the parameter's name. Matrices have a standard deviation of 0.02; the two projections that write to the
residual stream have 0.02/√(2·num_layers). Norms start at one; biases and the second matrix of an adapter at zero.
"""

import hashlib
import json
import math
import warnings
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from model.transformer import Stage, Transformer
from protocol.errors import CheckpointError
from protocol.manifest import ModelSpec

warnings.filterwarnings("ignore", message="The given buffer is not writable")  # the tensors are not changed

_DTYPES = {
    "BOOL": torch.bool, "U8": torch.uint8, "I8": torch.int8, "I16": torch.int16, "I32": torch.int32, "I64": torch.int64,
    "F16": torch.float16, "BF16": torch.bfloat16, "F32": torch.float32, "F64": torch.float64,
}  # fmt: skip
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_HALF = torch.float16, torch.bfloat16
_MAX_HEADER_BYTES = 8 << 20
_MAX_DIMENSIONS = 8
_CHUNK_BYTES = 4 << 20

Buffer = bytes | bytearray | memoryview


def encode_chunks(tensors: Mapping[str, Tensor], *, metadata: Mapping[str, str] | None = None) -> Iterator[Buffer]:
    """A safetensors file in pieces of at most 4 MiB, its tensors in the order of their names.

    Args:
        tensors: by name, on any device; they must not change until the iterator ends.
        metadata: the header's `__metadata__`.
    """
    header: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    offset = 0
    for name in sorted(tensors):
        tensor = tensors[name]
        end = offset + tensor.numel() * tensor.element_size()
        header[name] = {"dtype": _NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=True).encode()
    text += b" " * (-len(text) % 8)  # values start at a multiple of eight, as readers that map the file expect
    yield len(text).to_bytes(8, "little") + text
    for name in sorted(tensors):
        raw = tensors[name].detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
        for start in range(0, raw.size, _CHUNK_BYTES):
            yield raw[start : start + _CHUNK_BYTES].data


def encode_weights(weights: Mapping[str, Tensor]) -> bytes:
    """A safetensors file as bytes; equal weights give equal bytes."""
    return b"".join(encode_chunks(weights))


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
    values, position = view[8 + length :], 0
    tensors: dict[str, Tensor] = {}
    try:
        header = json.loads(bytes(view[8 : 8 + length]))
        header.pop("__metadata__", None)
        for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
            (start, end), dtype, shape = entry["data_offsets"], _DTYPES[entry["dtype"]], entry["shape"]
            if start != position or len(shape) > _MAX_DIMENSIONS:
                raise ValueError
            flat = torch.frombuffer(values[start:end], dtype=dtype) if end > start else torch.empty(0, dtype=dtype)
            tensors[name], position = flat.view(shape), end
    except (AttributeError, LookupError, TypeError, ValueError, RuntimeError):  # all that wrong headers can cause
        raise CheckpointError("weights: the header is damaged; fetch or save them again") from None
    if position != len(values):
        raise CheckpointError("weights: the file is cut off or too long; fetch or save them again")
    return tensors


def decode_weights(
    data: Buffer, expected: Mapping[str, tuple[int, ...]], *, keep_16_bits: bool = False
) -> dict[str, Tensor]:
    """Read model weights from an untrusted source.

    Args:
        expected: shape of every tensor by name, from the manifest's model.
        keep_16_bits: return fp16 and bf16 tensors as they are, instead of converting them to fp32.

    Returns:
        Exactly the expected tensors, all finite. They may share the memory of `data`, so they must not be changed.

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
        if tensor.dtype in _HALF and not keep_16_bits:
            tensors[name] = tensor = tensor.float()
        if tensor.dtype not in (torch.float32, *_HALF) or tuple(tensor.shape) != tuple(expected[name]):
            raise CheckpointError(
                f"weights: {name} has another shape or type than the model; use weights of the same run"
            )
        if not bool(torch.isfinite(tensor).all()):
            raise CheckpointError(f"weights: {name} has values that are not finite; use an earlier state")
    return tensors


_STD = 0.02
_CHUNK_VALUES = 1 << 20  # values drawn at a time; even, since one 64-bit word gives two
_RESIDUAL_OUTPUTS = ("o_proj.weight", "down_proj.weight")


def trained_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters that are trained, by name: all, or only the adapters (model/lora.py). Tied ones appear once."""
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}


def initialise(model: Stage, seed: int) -> None:
    """Set all parameters that are trained to the initial weights of a run.

    Args:
        model: the whole model or one stage, on any device.
        seed: the run's seed, 0 ≤ seed < 2⁶³.
    """
    with torch.no_grad():
        for name, parameter in trained_parameters(model).items():
            parameter.copy_(_initial(name, parameter.shape, seed=seed, num_layers=model.config.num_layers))


def initial_sha256(config: ModelSpec, seed: int) -> str:
    """`weights_sha256` of a model's initial weights. They are generated one at a time, so the whole model need not fit
    into memory."""
    with torch.device("meta"):
        shapes = {name: parameter.shape for name, parameter in Transformer(config).named_parameters()}
    weights = ((name, _initial(name, shapes[name], seed=seed, num_layers=config.num_layers)) for name in sorted(shapes))
    return _sha256(weights)


def _initial(name: str, shape: torch.Size, *, seed: int, num_layers: int) -> Tensor:
    if len(shape) == 1:
        return torch.zeros(shape) if name.endswith(".bias") else torch.ones(shape)
    if name.endswith(".lora_B"):
        return torch.zeros(shape)
    std = _STD / math.sqrt(2 * num_layers) if name.endswith(_RESIDUAL_OUTPUTS) else _STD
    return _uniform(name, seed, shape.numel(), std).view(shape)


def _uniform(name: str, seed: int, num_values: int, std: float) -> Tensor:
    key = hashlib.sha256(f"llm-node:initial\0{seed}\0{name}".encode()).digest()[:16]
    stream = np.random.Philox(key=int.from_bytes(key, "little"))
    scale = np.float32(std * math.sqrt(3.0) * 2.0**-24)
    values = np.empty(num_values, dtype=np.float32)
    for start in range(0, num_values, _CHUNK_VALUES):
        part = values[start : start + _CHUNK_VALUES]
        words = stream.random_raw((len(part) + 1) // 2)
        high, low = words >> np.uint64(40), (words & np.uint64(0xFFFFFFFF)) >> np.uint64(8)
        integers = np.stack((high, low), axis=1).reshape(-1)[: len(part)].astype(np.int32)
        np.multiply((2 * integers + 1 - (1 << 24)).astype(np.float32), scale, out=part)
    return torch.from_numpy(values)


def file_number(name: str) -> int:
    """The number of the file that has a parameter, if a run starts from the weights of a published model.

    File 0 has embedding, final norm and head; file 1 has layer 0, file 2 has layer 1, and so on.
    """
    return 1 + int(name.split(".")[2]) if name.startswith("model.layers.") else 0


def weights_sha256(weights: Mapping[str, Tensor]) -> str:
    """SHA-256 over names, shapes and little-endian fp32 values, in the order of the names.

    Args:
        weights: fp32 tensors by name.

    Returns:
        64 hexadecimal digits.
    """
    return _sha256((name, weights[name].detach()) for name in sorted(weights))


def _sha256(weights: Iterable[tuple[str, Tensor]]) -> str:
    digest = hashlib.sha256()
    for name, tensor in weights:
        assert tensor.dtype == torch.float32, "weights must be fp32"
        digest.update(f"{name}\0{'x'.join(map(str, tensor.shape))}\0".encode())
        flat = tensor.cpu().contiguous().view(-1)
        for start in range(0, flat.numel(), _CHUNK_VALUES):
            digest.update(flat[start : start + _CHUNK_VALUES].numpy().astype("<f4", copy=False).data)
    return digest.hexdigest()
