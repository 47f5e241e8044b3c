"""Makes the initial files of our decoder from the weights on the Hub.

Only the tensors of one file are read at a time, with range requests. So a stage downloads only its own layers, no
temporary file is needed, and a model that differs is noticed after one layer. All sizes follow from the manifest.
"""

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from model.formats.huggingface import DTYPE_NAMES, initial_file
from model.formats.weights import file_number
from model.training.initial_model import on_meta_device
from node.data.hub_files import MAX_JSON_BYTES, HubFile
from protocol.blobs.store import BlobStore
from protocol.errors import DataError
from protocol.run.manifest import Manifest


class _TensorPlace(NamedTuple):
    name: str
    file: HubFile
    span: range
    dtype: torch.dtype
    shape: torch.Size


async def convert_decoder(
    files: Sequence[HubFile], *, manifest: Manifest, numbers: Sequence[int], store: BlobStore
) -> None:
    """Store the initial files with these numbers. Raises DataError if the Hub has other weights than the run."""
    shapes = {name: parameter.shape for name, parameter in on_meta_device(manifest, None).named_parameters()}
    places = await _read_headers(files, shapes)
    for number in sorted(numbers, reverse=True):  # file 0 is the largest
        weights = await _read_tensors([place for place in places if file_number(place.name) == number])
        data = await asyncio.to_thread(initial_file, weights, in_16_bits=manifest.inner.lora_rank > 0)
        if not await asyncio.to_thread(store.put_if_among, data, {manifest.initial_state.files[number]}):
            raise DataError("its weights differ from those of the run")


async def _read_headers(files: Sequence[HubFile], shapes: Mapping[str, torch.Size]) -> list[_TensorPlace]:
    places = {}
    room_bytes = MAX_JSON_BYTES
    for file in files:
        length = int.from_bytes(await file.read(range(8)), "little")
        room_bytes -= length
        if room_bytes < 0:
            raise DataError("its files have too long headers")
        try:
            header = json.loads(await file.read(range(8, 8 + length)))
            for name in header.keys() & shapes.keys():
                dtype = getattr(torch, DTYPE_NAMES[header[name]["dtype"]])
                start, stop = (8 + length + offset for offset in header[name]["data_offsets"])
                if start < 0 or stop > file.size_bytes or stop - start != shapes[name].numel() * dtype.itemsize:
                    raise ValueError
                places[name] = _TensorPlace(name, file, range(start, stop), dtype, shapes[name])
        except (AttributeError, ArithmeticError, LookupError, TypeError, ValueError, RecursionError):
            raise DataError("its tensors do not fit the run's model") from None
    return sorted(places.values(), key=lambda place: (place.file.url, place.span.start))


async def _read_tensors(places: Sequence[_TensorPlace]) -> dict[str, Tensor]:
    """Adjacent tensors share a request, because the Hub limits the number of requests."""
    groups: list[list[_TensorPlace]] = []
    for place in places:
        last = groups[-1][-1] if groups else None
        if last is None or (last.file, last.dtype, last.span.stop) != (place.file, place.dtype, place.span.start):
            groups.append([])
        groups[-1].append(place)
    tensors: dict[str, Tensor] = {}
    for group in groups:
        data = await group[0].file.read(range(group[0].span.start, group[-1].span.stop))
        parts = torch.split(torch.frombuffer(data, dtype=group[0].dtype), [place.shape.numel() for place in group])
        tensors |= {place.name: part.view(place.shape) for place, part in zip(group, parts, strict=True)}
    return tensors
