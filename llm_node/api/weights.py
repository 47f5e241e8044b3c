"""The tensors of a user's model as parts of the run's one vector. The model's own memory is never replaced."""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from llm_node.api.errors import SwarmError

_MIN_VARIANCE_FRACTION = 0.1
"""A correction leaves at least this fraction of a running variance. Rounding could make a small one negative."""
MAX_NAME_CHARS = 200
_MARKS_OF_SHARDS = "to_local", "_is_flat_param", "_fsdp_flattened", "ds_id"
"""Attributes of the parameters of FSDP2, of FSDP1 without and with `use_orig_params`, and of DeepSpeed's ZeRO-3."""
_CHUNK = 1 << 24
"""Values that are copied to the device at a time, since it may have no room for a whole embedding in fp32."""


def named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """All parameters and buffers, by the names that they have without `torch.compile` and DDP. Tied ones have several.

    Raises:
        SwarmError: the model is sharded, or has no memory yet.
    """
    found: dict[str, Tensor] = {}

    def visit(module: nn.Module, prefix: str) -> None:
        own = (*module.named_parameters(recurse=False, remove_duplicate=False), *module.named_buffers(recurse=False))
        found.update({prefix + name: tensor for name, tensor in own})
        is_parallel = isinstance(module, DistributedDataParallel | DataParallel)
        for name, child in module._modules.items():  # `named_children` would leave out a module that is used twice
            if child is not None:
                visit(child, prefix if is_parallel or name == "_orig_mod" else f"{prefix}{name}.")

    visit(model, "")
    for name, tensor in found.items():
        if not tensor.requires_grad:
            continue
        if any(hasattr(tensor, mark) for mark in _MARKS_OF_SHARDS):
            raise SwarmError(f"{name} is sharded, as by FSDP, but each peer must hold the full model; use DDP instead")
        if tensor.is_meta or nn.parameter.is_lazy(tensor):
            raise SwarmError(f"{name} has no values yet; initialise the model first")
    return found


class _Part(NamedTuple):
    name: str
    tensor: Tensor
    begin: int
    is_alias: bool
    """Whether an earlier part has the same tensor. It must not be changed twice."""


class ModelWeights:
    """Reads and changes any range of the vector.

    Args:
        layout: the names and shapes of the run's tensors, in the order of the vector.

    Raises:
        SwarmError: the model does not match; the message names the first tensor that differs.
    """

    def __init__(self, model: nn.Module, layout: Sequence[tuple[str, Sequence[int]]]) -> None:
        tensors = named_tensors(model)
        self._model = model
        self._parts: list[_Part] = []
        self.size = 0
        shared: set[int] = set()
        for name, shape in layout:
            tensor = _find(tensors, name, shape)
            self._parts.append(_Part(name, tensor, self.size, id(tensor) in shared))
            shared.add(id(tensor))
            self.size += math.prod(shape)
        for name, tensor in tensors.items():
            if tensor.requires_grad and id(tensor) not in shared:
                raise _mismatch(f"it trains {name}, which the run does not have")

    def tensors_in(self, begin: int, end: int) -> list[Tensor]:
        """The tensors that have values in this range."""
        return [part.tensor for part in self._parts_in(begin, end) if not part.is_alias]

    @torch.no_grad()
    def read(self, vector: Tensor, begin: int, end: int) -> None:
        """Copy this range of the weights into `vector`, fp32 [end − begin]."""
        for part in self._parts_in(begin, end):
            for own, other in _chunks(part, part.tensor.detach().reshape(-1), vector, begin, end):
                other.copy_(own)

    @torch.no_grad()
    def write(self, vector: Tensor, begin: int, end: int, *, adds: bool = False) -> None:
        """Replace this range of the weights by `vector`, fp32 [end − begin], or add that."""
        for part in self._parts_in(begin, end):
            if part.is_alias:
                continue
            # With `data`, a backward pass that is still due does not fail after a loss check has restored the values.
            flat = part.tensor.data.reshape(-1)  # a copy if the layout is channels_last
            for own, other in _chunks(part, flat, vector, begin, end):
                new = other.to(own.device)
                new = own + new if adds else new
                if part.name.endswith("running_var"):
                    new = new.clamp(min=_MIN_VARIANCE_FRACTION * own.float()) if adds else new.abs()
                own.copy_(new)
            if not part.tensor.is_contiguous():
                part.tensor.data.copy_(flat.view(part.tensor.shape))

    def _parts_in(self, begin: int, end: int) -> list[_Part]:
        """The tensors are looked up again, because an assignment or `to` replaces a module's buffer."""
        tensors = named_tensors(self._model)
        parts = [part for part in self._parts if part.begin < end and begin < part.begin + part.tensor.numel()]
        return [part._replace(tensor=_find(tensors, part.name, part.tensor.shape)) for part in parts]


def _find(tensors: dict[str, Tensor], name: str, shape: Sequence[int]) -> Tensor:
    if (tensor := tensors.get(name)) is None:
        raise _mismatch(f"it has no tensor {name[:MAX_NAME_CHARS]!r}")  # the organiser's text may hold anything
    if list(tensor.shape) != list(shape):
        raise _mismatch(f"{name} has the shape {list(tensor.shape)}, but {list(shape)} in the run")
    if not tensor.is_floating_point():
        raise _mismatch(f"{name} has the dtype {tensor.dtype}, but is a float tensor in the run")
    return tensor


def _chunks(part: _Part, flat: Tensor, vector: Tensor, begin: int, end: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Corresponding chunks of a flattened tensor and of `vector`, which has the values of this range."""
    last = min(end, part.begin + len(flat))
    for first in range(max(begin, part.begin), last, _CHUNK):
        stop = min(first + _CHUNK, last)
        yield flat[first - part.begin : stop - part.begin], vector[first - begin : stop - begin]


def _mismatch(difference: str) -> SwarmError:
    return SwarmError(f"the model does not match the run: {difference}; use the organiser's model")
