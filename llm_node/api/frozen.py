"""Checks that all peers have the same values in the tensors that are not averaged, such as a frozen base model.

The run keeps a fingerprint of each such tensor: its norm, and a few sums of its values with random signs. A hash would not
do, because one peer may load the same model in bf16 and another in fp32. Quantized and offloaded tensors are not compared.
"""

import functools
import hashlib
import json
import re
from collections.abc import Collection

import torch
from torch import Tensor, nn

from llm_node.api.command import logger
from llm_node.api.errors import SwarmError
from llm_node.api.weights import MAX_NAME_CHARS, named_tensors

_MAX_VALUES = 1 << 14
"""The fingerprint of a larger tensor uses only a sample of its values."""
_NUM_SUMS = 4
_TOLERANCE = 0.01
"""A fraction of the norm. Rounding to bf16 changes a sum by about 0.002 of it."""
_ADAPTER_FACTOR = re.compile(r"\b(?:lora_(?:embedding_)?[ABE]|(?:hada|lokr)_[wt]\w+)(\.[^.]+)(?:\.weight)?$")
"""peft's names for the factors whose product an adapter adds to a layer. The group is the adapter's name."""


def fingerprints(model: nn.Module, *, shared: Collection[str]) -> str:
    """The fingerprints of all tensors that can affect the output, except the `shared` ones, as JSON."""
    tensors = named_tensors(model)
    seen = {id(tensors[name]) for name in (*shared, *_unused_factors(tensors, shared))}
    found = {}
    for name, tensor in tensors.items():
        if id(tensor) not in seen and _is_comparable(tensor):
            seen.add(id(tensor))
            found[name] = [float(f"{value:.4g}") for value in _fingerprint(tensor)]
    return json.dumps(found, separators=(",", ":"))


def _unused_factors(tensors: dict[str, Tensor], shared: Collection[str]) -> list[str]:
    """The factors of adapters that are multiplied by a frozen zero. That zero is still compared.

    trl's reference model is a frozen copy of a new adapter. Its random factor differs between peers, but its output does not.
    """
    adapters = {name: _ADAPTER_FACTOR.sub(r"\1", name) for name in tensors if _ADAPTER_FACTOR.search(name)}
    zeros = {name for name in adapters.keys() - shared if _is_comparable(tensors[name]) and not tensors[name].any()}
    unused = {adapters[name] for name in zeros}
    return [name for name, adapter in adapters.items() if adapter in unused and name not in zeros]


def check_frozen(model: nn.Module, expected: str) -> None:
    """Compare the model with the run's `fingerprints`. A buffer that differs causes only a warning, because it may be a cache.

    Raises:
        SwarmError: a frozen parameter differs.
    """
    tensors = named_tensors(model)
    different = [name for name, values in json.loads(expected or "{}").items() if _differs(tensors.get(name), values)]
    remedy = "load the same values as the organiser, who can also have it averaged by naming it in `buffers`"
    for name in different:
        if isinstance(tensors[name], nn.Parameter):
            raise SwarmError(f"the frozen tensor {name[:MAX_NAME_CHARS]} differs from that of the run; {remedy}")
    if different:
        logger.warning("the buffer %s differs from that of the run; if it affects the output, %s", different[0], remedy)


def _differs(tensor: Tensor | None, expected: list[float]) -> bool:
    if tensor is None or not _is_comparable(tensor):  # quantization may also rename a tensor
        return False
    own = _fingerprint(tensor)
    return any(abs(a - b) > _TOLERANCE * max(own[0], expected[0]) for a, b in zip(own, expected, strict=False))


def _is_comparable(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_meta
    return is_plain and tensor.is_floating_point() and tensor.element_size() > 1


def _fingerprint(tensor: Tensor) -> list[float]:
    stride = (tensor.numel() // _MAX_VALUES + 1) | 1  # an even one could meet only a few columns
    sample = tensor.detach().reshape(-1)[::stride].cpu().double()
    sample = sample.nan_to_num(0.0, 0.0, 0.0).clamp(-6e4, 6e4)  # masks use the lowest value of their dtype
    return [float(sample.norm()), *(_signs()[:, : len(sample)] * sample).sum(dim=1).tolist()]


@functools.cache
def _signs() -> Tensor:
    """[_NUM_SUMS, _MAX_VALUES]. torch's random numbers could change with its version."""
    noise = bytearray(hashlib.shake_128(b"llm-node").digest(_NUM_SUMS * _MAX_VALUES))
    return (torch.frombuffer(noise, dtype=torch.uint8).view(_NUM_SUMS, -1) % 2).double() * 2 - 1
