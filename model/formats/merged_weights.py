"""The weights that an export writes: with their adapters added, and no longer quantized.

A single matrix may have gigabytes. So each is computed in chunks while it is written, and its shape is known before that.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from kernels.blockwise import NF4_BLOCK
from kernels.frozen_matrix import CHUNK_VALUES, FrozenMatrix
from model.architectures.layers.adapters import SCALE
from model.architectures.layers.token_rows import TokenRows, token_rows_of
from model.architectures.lora import AdaptedLinear, adapters_of
from model.formats.weights import encode_header, in_dtype, tensor_chunks
from model.hardware.mapped_memory import release_pages
from protocol.run.manifest import Dtype

CPU = torch.device("cpu")
_FLUSH_BYTES = 64 << 20
_MAX_DEVICE_ERROR = 1e-5
"""Relative to the largest value. Summing in another order changes a value by less, and 16 bits by far more."""

OnProgress = Callable[[int, int], None]
"""Called with the bytes that are written, and those of all weights."""


class LazyTensor(NamedTuple):
    """A tensor that is computed while it is read. It can be read once.

    Attributes:
        meta: has its shape and dtype, but no values.
        chunks: have its values in their order.
    """

    meta: Tensor
    chunks: Iterable[Tensor]

    def whole(self) -> Tensor:
        """The tensor in RAM."""
        values = torch.empty(self.meta.numel(), dtype=self.meta.dtype)
        start = 0
        for chunk in self.chunks:
            values[start : start + chunk.numel()] = chunk.flatten()
            start += chunk.numel()
        return values.view(self.meta.shape)


@dataclass(frozen=True, slots=True)
class _WithRows:
    """A frozen embedding or head, of which some rows are trained."""

    weight: Tensor
    rows: TokenRows

    @property
    def shape(self) -> torch.Size:
        return self.weight.shape

    def chunks(self) -> Iterator[Tensor]:
        ids, values = self.rows.added_to(self.weight)
        start = 0
        for chunk in MergedWeight(self.weight).chunks():
            is_inside = (start <= ids) & (ids < start + len(chunk))
            yield chunk.float().index_copy(0, ids[is_inside] - start, values[is_inside].detach())
            start += len(chunk)


@dataclass(frozen=True, slots=True)
class MergedWeight:
    """A tensor, which may be in a mapped file; or quantized experts; or a weight plus what was trained on it."""

    source: Tensor | FrozenMatrix | AdaptedLinear | _WithRows
    device: torch.device = CPU
    """Merges an adapter. Its chunks stay there until `convert` has rounded them."""

    @property
    def shape(self) -> torch.Size:
        """The shape of the weight when it is not quantized."""
        source = self.source
        return source.matrix.shape if isinstance(source, AdaptedLinear) else source.shape

    def chunks(self) -> Iterator[Tensor]:
        """Consecutive rows. They must not be changed. A vector is one chunk."""
        source = self.source
        if isinstance(source, AdaptedLinear):
            yield from _merged_rows(source, self._num_rows(NF4_BLOCK), self.device)
        elif isinstance(source, _WithRows):
            yield from source.chunks()
        elif isinstance(source, FrozenMatrix):
            for expert in self.experts():
                yield from expert.chunks()
        elif not source.numel():  # it can still have any number of rows
            return
        elif source.ndim > 2 and source.numel() > CHUNK_VALUES:
            num_parts = max(1, CHUNK_VALUES // source[0].numel())
            for parts in torch.split(source.detach(), num_parts):
                yield from MergedWeight(parts.squeeze(0)).chunks()
        else:
            for chunk in torch.split(source, self._num_rows(1)) if source.ndim == 2 else [source]:
                yield chunk.detach()
                release_pages(chunk)

    def experts(self) -> Iterator[MergedWeight]:
        """The matrix of each expert, for a weight with three dimensions."""
        source = self.source
        assert isinstance(source, Tensor | FrozenMatrix)
        if isinstance(source, Tensor):
            yield from map(MergedWeight, source)
            return
        for expert in map(source.expert, range(len(source.values))):
            yield MergedWeight(expert.dequantize(torch.float32).contiguous())
            for tensor in filter(torch.is_tensor, expert):
                release_pages(tensor)

    def _num_rows(self, multiple: int) -> int:
        return multiple * max(1, CHUNK_VALUES // max(1, multiple * self.shape[1]))

    def convert(self, name: str, dtype: Dtype) -> LazyTensor:
        """The weight `name` in a precision. Reading it raises DataError if it is too large for float16."""
        meta = torch.empty(self.shape, dtype=getattr(torch, dtype), device="meta")
        return LazyTensor(meta, (in_dtype(name, chunk, dtype).cpu() for chunk in self.chunks()))


def _merged_rows(layer: AdaptedLinear, num_rows: int, device: torch.device) -> Iterator[Tensor]:
    """Raises RuntimeError if the first rows on a GPU are not those of the CPU."""
    frozen = layer.matrix.chunks(num_rows * layer.in_features)
    down = layer.lora_A.detach()
    on_device = down.to(device)
    for number, (chunk, rows) in enumerate(zip(frozen, torch.split(layer.lora_B.detach(), num_rows), strict=True)):
        merged = _merge(chunk, rows, on_device)
        if number == 0 and device != CPU:
            expected = _merge(next(chunk.chunks(1)), rows[:NF4_BLOCK], down)
            tolerance = _MAX_DEVICE_ERROR * float(expected.nan_to_num().abs().max())
            if not torch.allclose(merged[:NF4_BLOCK].cpu(), expected, rtol=0, atol=tolerance, equal_nan=True):
                raise RuntimeError("it merges adapters wrongly")
        yield merged
        release_pages(chunk.values)
    if layer.weight_scales is not None:
        release_pages(layer.weight_scales)


def _merge(frozen: FrozenMatrix, up: Tensor, down: Tensor) -> Tensor:
    """W + SCALE·B·A in fp32, on the device of A. W is uploaded as it is stored, which is fewer bytes."""
    device = down.device
    frozen = FrozenMatrix(frozen.values.to(device), None if frozen.scales is None else frozen.scales.to(device))
    return torch.addmm(frozen.dequantize(torch.float32), up.to(device), down, alpha=SCALE)


def merged_weights(model: nn.Module, device: torch.device = CPU) -> dict[str, MergedWeight]:
    """The weights of a model in RAM, by name. Tied ones appear once."""
    sources: dict[str, Tensor | FrozenMatrix | AdaptedLinear | _WithRows] = {
        name: FrozenMatrix.named(model, name) if weight.dtype == torch.uint8 else weight
        for name, weight in model.named_parameters()
        if ".lora_" not in name
    }
    sources |= {f"{name}.weight": layer for name, layer in adapters_of(model).items()}
    names = {weight: name for name, weight in model.named_parameters()}  # a tied weight may have the head's name
    for owner, rows in token_rows_of(model).items():
        weight = model.get_parameter(f"{owner}.weight")
        sources[names[weight]] = _WithRows(weight, rows)
    return {name: MergedWeight(source, device) for name, source in sources.items()}


def write_safetensors(
    path: Path,
    tensors: Mapping[str, LazyTensor],
    *,
    on_progress: OnProgress | None = None,
    is_temporary: bool = False,
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Write a file for `transformers`. Tensors of one dtype are read in the given order. Raises OSError.

    Unless it `is_temporary`, another thread flushes the file meanwhile, so the disk works while the next chunks are computed.
    """
    aligned = dict(sorted(tensors.items(), key=lambda item: -item[1].meta.element_size()))
    total_bytes = sum(tensor.meta.nbytes for tensor in aligned.values())
    with path.open("wb") as file, ThreadPoolExecutor(1) as thread:
        start = flushed_bytes = file.write(
            encode_header(
                {name: tensor.meta for name, tensor in aligned.items()}, metadata={"format": "pt", **(metadata or {})}
            )
        )
        flushing = thread.submit(lambda: None)
        for chunk in (chunk for tensor in aligned.values() for chunk in tensor.chunks):
            file.writelines(tensor_chunks(chunk))
            if not is_temporary and file.tell() >= flushed_bytes + _FLUSH_BYTES:
                flushing.result()
                flushing = thread.submit(_flush, file.fileno())
                flushed_bytes = file.tell()
            if on_progress:
                on_progress(file.tell() - start, total_bytes)
        flushing.result()


def _flush(descriptor: int) -> None:
    """The pages then leave the cache. So an export does not push the model out of memory, and its check reads the disk."""
    os.fsync(descriptor)
    if sys.platform == "linux":
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
