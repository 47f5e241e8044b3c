"""The random initial weights of a run.

They have the same bits on every machine. torch's random generators differ between versions, so the values
come from numpy's Philox generator, whose output is fixed. Each 32 bits of it give an odd integer between −2²⁴ and 2²⁴,
which fp32 holds exactly and which is multiplied by a constant. Each parameter has its own generator, seeded with the
run's seed and the parameter's name. Matrices have a standard deviation of 0.02; the two projections that write to the
residual stream have 0.02/√(2·num_layers). Norms start at one; biases and the second matrix of an adapter at zero.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import torch
from torch import Tensor

from model.architectures.language_model import ModelPart
from model.architectures.transformer import Transformer, trained_parameters
from protocol.run.manifest import ModelSpec

_STD = 0.02
_CHUNK_VALUES = 1 << 20  # values drawn at a time; even, since one 64-bit word gives two
_RESIDUAL_OUTPUTS = ("o_proj.weight", "down_proj.weight")


def initialise(model: ModelPart, seed: int) -> None:
    """Set all parameters that are trained to the initial weights of a run.

    Args:
        model: the full model or one stage, on any device.
        seed: the run's seed, 0 ≤ seed < 2⁶³.
    """
    with torch.no_grad():
        for name, parameter in trained_parameters(model).items():
            chunks = _initial(name, parameter.shape, seed=seed, num_layers=model.config.num_layers)
            for part, values in zip(_chunks(parameter), chunks, strict=True):
                part.copy_(values)


def initial_sha256(config: ModelSpec, seed: int) -> str:
    """`weights_sha256` of a model's initial weights. They are generated in chunks, so they need little memory."""
    with torch.device("meta"):
        shapes = {name: parameter.shape for name, parameter in Transformer(config).named_parameters()}
    return _sha256(
        (name, shape, _initial(name, shape, seed=seed, num_layers=config.num_layers))
        for name, shape in sorted(shapes.items())
    )


def _chunks(tensor: Tensor) -> Iterable[Tensor]:
    return torch.split(tensor.view(-1), _CHUNK_VALUES)


def _initial(name: str, shape: torch.Size, *, seed: int, num_layers: int) -> Iterable[Tensor]:
    """The values of a parameter, divided like `_chunks`."""
    if name.endswith((".bias", ".lora_B", ".lora_rows.delta")):
        return _chunks(torch.zeros(shape))
    if len(shape) == 1:
        return _chunks(torch.ones(shape))
    std = _STD / math.sqrt(2 * num_layers) if name.endswith(_RESIDUAL_OUTPUTS) else _STD
    return _uniform(name, seed, shape.numel(), std)


def _uniform(name: str, seed: int, num_values: int, std: float) -> Iterator[Tensor]:
    key = hashlib.sha256(f"llm-node:initial\0{seed}\0{name}".encode()).digest()[:16]
    stream = np.random.Philox(key=int.from_bytes(key, "little"))
    scale = np.float32(std * math.sqrt(3.0) * 2.0**-24)
    for start in range(0, num_values, _CHUNK_VALUES):
        length = min(_CHUNK_VALUES, num_values - start)
        words = stream.random_raw((length + 1) // 2)
        high, low = words >> np.uint64(40), (words & np.uint64(0xFFFFFFFF)) >> np.uint64(8)
        integers = np.stack((high, low), axis=1).reshape(-1)[:length].astype(np.int32)
        yield torch.from_numpy((2 * integers + 1 - (1 << 24)).astype(np.float32) * scale)


def weights_sha256(weights: Mapping[str, Tensor]) -> str:
    """SHA-256 over names, shapes and little-endian fp32 values, in the order of the names.

    Args:
        weights: fp32 tensors by name.

    Returns:
        64 hexadecimal digits.
    """
    return _sha256(
        (name, weights[name].shape, _chunks(weights[name].detach().contiguous())) for name in sorted(weights)
    )


def _sha256(weights: Iterable[tuple[str, torch.Size, Iterable[Tensor]]]) -> str:
    digest = hashlib.sha256()
    for name, shape, chunks in weights:
        digest.update(f"{name}\0{'x'.join(map(str, shape))}\0".encode())
        for chunk in chunks:
            assert chunk.dtype == torch.float32, "weights must be fp32"
            digest.update(chunk.cpu().numpy().astype("<f4", copy=False).data)
    return digest.hexdigest()
