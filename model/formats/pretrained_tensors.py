"""Reads the tensors of a pretrained model from safetensors files, which may be on the Hub.

Tensors are views of mapped files. Those on the Hub are downloaded to a scratch folder when they are needed, and are deleted
after their use. So the disk never holds a second copy of the model, and an interrupted download continues where it stopped.
"""

import contextlib
import json
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from model.formats.pretrained_4bit import (
    EXPONENTS_SUFFIX,
    PART_SUFFIXES,
    STATE_SUFFIX,
    Mxfp4Weight,
    Nf4Weight,
    mxfp4_names,
    read_mxfp4,
    read_nf4,
)
from model.formats.weights import DTYPES
from model.hardware.mapped_memory import map_file
from protocol.errors import DataError
from protocol.run.manifest import Dtype

FLOATS: dict[torch.dtype, Dtype] = {torch.float32: "float32", torch.float16: "float16", torch.bfloat16: "bfloat16"}
MAX_JSON_BYTES = 64 << 20
"""Limit of the index, and of all headers together. A mixture of experts in 4 bits can have 200,000 tensors."""

PretrainedWeight = Tensor | Nf4Weight | Mxfp4Weight


class SourceFile(NamedTuple):
    """A safetensors file of a pretrained model. `place` is its path if it `is_local`, and otherwise its URL."""

    place: str
    size_bytes: int
    is_local: bool = True


class Downloader(NamedTuple):
    """`append(url, span, path)` appends these bytes of a file to `path`, which is in the folder `scratch`."""

    append: Callable[[str, range, Path], None]
    scratch: Path


class _Span(NamedTuple):
    file: int
    start: int
    stop: int


class _Entry(NamedTuple):
    span: _Span
    dtype: torch.dtype
    shape: list[int]


class PretrainedTensors:
    """The weights in some files. The tensors of a 4-bit matrix count as one weight.

    The constructor reads the headers. All methods raise DataError if a file is damaged, and OSError if the disk fails.

    Args:
        model: its name in errors.
    """

    def __init__(self, files: Sequence[SourceFile], *, model: str, downloader: Downloader | None = None) -> None:
        self.model = model
        self._files = files
        self._downloader = downloader
        self._entries: dict[str, _Entry] = {}
        room_bytes = MAX_JSON_BYTES
        for number, file in enumerate(files):
            try:
                room_bytes -= self._read_header(number, max_bytes=room_bytes)
            except DataError:
                raise
            except AttributeError, ArithmeticError, LookupError, TypeError, ValueError, RecursionError:
                raise DataError(
                    f"the weights in {model} cannot be read, because {Path(file.place).name} is damaged or cut off; "
                    "download the model again"
                ) from None
        renamed = mxfp4_names(self._entries)
        self._entries = {renamed.get(name, name): entry for name, entry in self._entries.items()}
        parts = {name + suffix for name in filter(self.is_4_bit, self._entries) for suffix in PART_SUFFIXES}
        # Old Llama models also have the angles of the rotary embedding, which are computed here.
        self.names = {name for name in self._entries.keys() - parts if not name.endswith("rotary_emb.inv_freq")}

    def _read_header(self, file: int, *, max_bytes: int) -> int:
        size_bytes = self._files[file].size_bytes
        length = int.from_bytes(self._read(_Span(file, 0, 8)), "little")
        if not 0 < length <= min(max_bytes, size_bytes - 8):
            raise ValueError
        header = json.loads(self._read(_Span(file, 8, 8 + length)))
        header.pop("__metadata__", None)
        for name, entry in header.items():
            if (dtype := DTYPES.get(entry["dtype"])) is None:
                raise self.wrong_type(name, entry["dtype"])
            shape, offsets = entry["shape"], entry["data_offsets"]
            if not all(type(number) is int and number >= 0 for number in (*shape, *offsets)):
                raise ValueError
            start, stop = (8 + length + offset for offset in offsets)
            if stop > size_bytes or stop - start != math.prod(shape) * dtype.itemsize:
                raise ValueError
            self._entries[name] = _Entry(_Span(file, start, stop), dtype, shape)
        return length

    def wrong_type(self, name: str, dtype: object) -> DataError:
        """The error for a weight whose dtype cannot be used."""
        return DataError(f"{self.model}: {name} has type {dtype}; use a model in float32, float16 or bfloat16")

    def is_4_bit(self, name: str) -> bool:
        """Whether this weight is in NF4 or MXFP4."""
        return name + STATE_SUFFIX in self._entries or name + EXPONENTS_SUFFIX in self._entries

    def is_fp32(self, name: str) -> bool:
        """Whether this weight has 32 bits."""
        return self._entries[name].dtype == torch.float32 and not self.is_4_bit(name)

    def dtype(self) -> Dtype:
        """The precision of most matrices that are not quantized."""
        plain = [self._entries[name] for name in self.names if not self.is_4_bit(name)]
        counts = Counter(entry.dtype for entry in plain if len(entry.shape) == 2)
        return FLOATS[max(FLOATS, key=lambda dtype: counts[dtype])]

    def size_bytes(self, names: Iterable[str], *, only_remote: bool = False) -> int:
        """The size of these weights as they are published."""
        spans = [entry.span for entry in self._parts(names).values()]
        return sum(span.stop - span.start for span in spans if not (only_remote and self._files[span.file].is_local))

    @contextlib.contextmanager
    def open(self, names: Collection[str]) -> Iterator[dict[str, PretrainedWeight]]:
        """The named weights, which must not be changed. Their download is kept only if the block is interrupted."""
        entries = self._parts(names)
        with self._memory_map(entry.span for entry in entries.values()) as views:
            tensors = {name: _as_tensor(views[entry.span], entry) for name, entry in entries.items()}
            yield {name: self._weight(tensors, name) for name in names}

    def _weight(self, tensors: Mapping[str, Tensor], name: str) -> PretrainedWeight:
        if name + EXPONENTS_SUFFIX in tensors:
            return read_mxfp4(tensors, name, model=self.model)
        return read_nf4(tensors, name, model=self.model) if self.is_4_bit(name) else tensors[name]

    def _parts(self, names: Iterable[str]) -> dict[str, _Entry]:
        parts = (name + suffix for name in names for suffix in ("", *PART_SUFFIXES))
        return {part: self._entries[part] for part in parts if part in self._entries}

    def _read(self, span: _Span) -> bytes:
        with self._memory_map([span]) as views:
            return bytes(views[span])

    @contextlib.contextmanager
    def _memory_map(self, spans: Iterable[_Span]) -> Iterator[dict[_Span, memoryview]]:
        views: dict[_Span, memoryview] = {}
        downloads = []
        for group in _adjacent(spans):
            whole = group[0]._replace(stop=group[-1].stop)
            if (file := self._files[whole.file]).is_local:
                data = map_file(Path(file.place))[whole.start :]
            else:
                downloads.append(self._download(whole))
                data = map_file(downloads[-1])
            views |= {span: data[span.start - whole.start : span.stop - whole.start] for span in group}
        try:
            yield views
        except DataError:  # the download may be what is damaged
            _remove(downloads)
            raise
        _remove(downloads)

    def _download(self, span: _Span) -> Path:
        assert self._downloader
        path = self._downloader.scratch / f"{span.file}-{span.start}-{span.stop}.download"
        path.parent.mkdir(exist_ok=True)
        path.touch()
        if rest := range(span.start + path.stat().st_size, span.stop):
            self._downloader.append(self._files[span.file].place, rest, path)
        return path


def _adjacent(spans: Iterable[_Span]) -> list[list[_Span]]:
    """Adjacent tensors share a request, because the Hub limits the number of requests."""
    groups: list[list[_Span]] = []
    for span in sorted(spans):
        if not groups or (groups[-1][-1].file, groups[-1][-1].stop) != (span.file, span.start):
            groups.append([])
        groups[-1].append(span)
    return groups


def _as_tensor(data: memoryview, entry: _Entry) -> Tensor:
    return (torch.frombuffer(data, dtype=entry.dtype) if data else torch.empty(0, dtype=entry.dtype)).view(entry.shape)


def _remove(paths: Iterable[Path]) -> None:
    for path in paths:
        path.unlink(missing_ok=True)
