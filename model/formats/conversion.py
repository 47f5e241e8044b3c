"""Converts the weights of a pretrained model to the files of `initial_state.files`.

The organiser does this in `init`, and peers repeat it with the model on the Hub, so equal weights must give equal bytes. Each
file is planned from the headers alone. Then its tensors are read, rounded or quantized, and written in chunks of a few megabytes.
wrapped_import.py plans the files of wrapped models.
"""

import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, Self

import torch
from torch import Tensor

from kernels.blockwise import NF4_BLOCK
from kernels.frozen_matrix import CHUNK_VALUES, NF4_BYTES, SCALES_SUFFIX, fits_nf4
from kernels.threads import in_threads
from model.architectures.lora import quantizable_weights
from model.architectures.transformer import Transformer
from model.formats.pretrained_4bit import Mxfp4Weight, nf4_codes, nf4_scales, unreadable_layout
from model.formats.pretrained_tensors import FLOATS, PretrainedTensors, PretrainedWeight
from model.formats.weights import Buffer, encode_header, file_number, tensor_chunks
from model.hardware.mapped_memory import release_pages
from protocol.errors import DataError
from protocol.run.manifest import Manifest, ModelSpec


class StoredTensor(NamedTuple):
    """A weight, and the dtype in which it is written. If `quantize` replaces its chunks, `shape` is that of the result."""

    weight: PretrainedWeight
    dtype: torch.dtype
    must_be_finite: bool = True
    quantize: Callable[[Tensor], Tensor] | None = None
    shape: tuple[int, ...] = ()

    def chunks(self) -> Iterator[Tensor]:
        """The weight's values as consecutive vectors."""
        weight = self.weight
        chunks = torch.split(weight.flatten(), CHUNK_VALUES) if isinstance(weight, Tensor) else weight.chunks()
        if self.quantize:
            for some in itertools.batched(chunks, torch.get_num_threads(), strict=False):
                yield from in_threads(self.quantize, some)
                for chunk in some:
                    release_pages(chunk)
            return
        for chunk in chunks:
            yield chunk.to(self.dtype)
            release_pages(chunk)

    def whole(self) -> Tensor:
        """All its values."""
        if not isinstance(self.weight, Tensor):
            return torch.cat([*self.chunks()]).view(self.weight.shape)
        return self.weight.to(self.dtype)


class PlannedFile(NamedTuple):
    """One file of a run.

    Attributes:
        sources: the names of the pretrained weights that `build` needs.
        size_bytes: an estimate.
        ties: for the published copy of a tied weight, the name of the original. Only the original is stored.
    """

    sources: list[str]
    build: Callable[[Mapping[str, PretrainedWeight]], dict[str, StoredTensor]]
    size_bytes: int
    ties: Mapping[str, str]


class Conversion:
    """The rules for storing pretrained weights. The methods raise DataError if the weights cannot be used.

    Args:
        is_frozen: whether the run trains adapters. Then fp32 is rounded to bf16, and linear layers and experts keep 4 bits.
        quantizes: whether to quantize the linear layers and the experts to 4 bits.
    """

    def __init__(self, tensors: PretrainedTensors, *, is_frozen: bool, quantizes: bool = False) -> None:
        self.tensors = tensors
        self._is_frozen = is_frozen
        self._quantizes = quantizes
        self._dtype: torch.dtype = getattr(torch, tensors.dtype())

    @classmethod
    def for_run(cls, tensors: PretrainedTensors, manifest: Manifest) -> Self:
        """The rules of a run that starts from a pretrained model."""
        assert manifest.initial_state.pretrained
        quantizes = manifest.initial_state.pretrained.quantized_by == "init"
        return cls(tensors, is_frozen=manifest.inner.lora_rank > 0, quantizes=quantizes)

    def in_source_dtype(self, weight: PretrainedWeight) -> StoredTensor:
        """A weight in the model's own precision."""
        return StoredTensor(weight, weight.dtype if isinstance(weight, Tensor) else self._dtype)

    def in_run_dtype(self, weight: PretrainedWeight) -> StoredTensor:
        """A weight in the precision of the run's matrices."""
        stored = self.in_source_dtype(weight)
        return StoredTensor(weight, torch.bfloat16) if self._is_frozen and stored.dtype == torch.float32 else stored

    def parameter(self, name: str, weight: PretrainedWeight, *, bits: int = 16) -> dict[str, StoredTensor]:
        """The tensors that store a parameter. It gets 4 `bits` only if its shape allows that."""
        if isinstance(weight, Tensor) and weight.dtype not in FLOATS:
            raise self.tensors.wrong_type(name, weight.dtype)
        if bits != 4 or not (isinstance(weight, Mxfp4Weight) or fits_nf4(weight.shape)):
            return {name: self.in_run_dtype(weight)}
        if isinstance(weight, Tensor):
            shape = *weight.shape[:-1], weight.shape[-1] // 2
            codes = StoredTensor(weight, torch.uint8, quantize=nf4_codes, shape=shape)
            scales = StoredTensor(weight, torch.float32, quantize=nf4_scales, shape=(weight.numel() // NF4_BLOCK,))
            return {name: codes, name + SCALES_SUFFIX: scales}
        parts = zip((name, name + SCALES_SUFFIX), weight.frozen(), strict=True)
        return {own_name: self.in_source_dtype(part) for own_name, part in parts if part is not None}

    def bits(self, sources: Iterable[str], *, is_quantizable: bool) -> int:
        """4 for a parameter that is made from these pretrained weights and gets 4 bits; otherwise 16."""
        wants_4_bits = self._quantizes or any(map(self.tensors.is_4_bit, sources))
        return 4 if is_quantizable and self._is_frozen and wants_4_bits else 16

    def check_shape(self, name: str, weight: PretrainedWeight, expected: Tensor) -> None:
        """Check a weight against the model that config.json describes."""
        if weight.shape != expected.shape:
            if not isinstance(weight, Tensor) or weight.dtype == torch.uint8:
                raise unreadable_layout(name, model=self.tensors.model)
            raise DataError(
                f"{self.tensors.model}: {name} has another shape than in config.json; download the model again"
            )

    def check_none_missing(self, missing: Collection[str], *, unknown: Collection[str]) -> None:
        """Raise the error for missing weights, if there are any. `unknown` are pretrained weights that the model lacks."""
        if missing and (quantized := [*filter(self.tensors.is_4_bit, unknown)]):
            raise unreadable_layout(min(quantized), model=self.tensors.model)
        if missing:
            remedy = (
                f"it has unknown ones such as {min(unknown)}, so use another model"
                if unknown
                else "download the model again"
            )
            raise DataError(f"{self.tensors.model} has no weights for {min(missing)}; {remedy}")

    def stored_bytes(self, name: str, *, bits: int) -> int:
        """About the size that a pretrained weight has in the run's files."""
        factor = 0.5 if self._is_frozen and self.tensors.is_fp32(name) else 1.0
        if self.tensors.is_4_bit(name):
            factor = 2 * (NF4_BYTES if bits == 4 else 2)
        elif bits == 4:
            factor *= NF4_BYTES / 2
        return math.ceil(factor * self.tensors.size_bytes([name]))

    def chunks(self, file: PlannedFile) -> Iterator[Buffer]:
        """The content of a file, in chunks. This first downloads what it needs."""
        model = self.tensors.model
        with self.tensors.open([*file.sources, *file.ties]) as weights:
            for copy, original in file.ties.items():
                if not _are_equal(weights[copy], weights[original]):
                    raise DataError(
                        f"{model} has a {copy} of its own, but its config.json ties it to {original}; set "
                        "tie_word_embeddings to false there"
                    )
            stored = dict(sorted(file.build(weights).items()))
            yield encode_header(
                {
                    name: torch.empty(tensor.shape or tensor.weight.shape, dtype=tensor.dtype, device="meta")
                    for name, tensor in stored.items()
                }
            )
            for name, tensor in stored.items():
                for chunk in tensor.chunks():
                    if tensor.must_be_finite and len(chunk) and not all(map(math.isfinite, torch.aminmax(chunk))):
                        raise DataError(f"{model}: {name} has values that are not finite; use another model")
                    yield from tensor_chunks(chunk)

    def peak_disk_bytes(self, files: Iterable[PlannedFile]) -> int:
        """About the space that is needed to write these files in this order, with their downloads."""
        written_bytes = peak_bytes = 0
        for file in files:
            written_bytes += file.size_bytes
            download_bytes = self.tensors.size_bytes([*file.sources, *file.ties], only_remote=True)
            peak_bytes = max(peak_bytes, written_bytes + download_bytes)
        return peak_bytes


def _are_equal(one: PretrainedWeight, other: PretrainedWeight) -> bool:
    chunks = (StoredTensor(weight, torch.float32).chunks() for weight in (one, other))
    return one.shape == other.shape and all(map(torch.equal, *chunks, strict=True))


def in_order(files: Mapping[int, PlannedFile]) -> dict[int, PlannedFile]:
    """A file of the median size comes first, so that wrong weights are noticed after one layer. The largest ones follow,
    because their downloads then use disk space that the other files will need anyway."""
    numbers = sorted(files, key=lambda number: -files[number].size_bytes)
    return {number: files[number] for number in [*numbers[len(numbers) // 2 :][:1], *numbers]}


def plan_decoder(conversion: Conversion, config: ModelSpec) -> list[PlannedFile]:
    """The files of our decoder (see `file_number`). Its parameters have the same names as in `transformers`."""
    with torch.device("meta"):
        model = Transformer(config)
    parameters = dict(model.named_parameters())
    quantizable = quantizable_weights(model)
    bits = {name: conversion.bits([name], is_quantizable=name in quantizable) for name in parameters}
    found = conversion.tensors.names
    ties = (
        {"lm_head.weight": "model.embed_tokens.weight"} if config.tie_embeddings and "lm_head.weight" in found else {}
    )
    unknown = found - parameters.keys() - ties.keys()
    conversion.check_none_missing(parameters.keys() - found, unknown=unknown)
    if unknown:
        raise DataError(
            f"{conversion.tensors.model} has weights that a {config.family} model does not have ({min(unknown)}); use "
            "another model"
        )

    def build(names: list[str], weights: Mapping[str, PretrainedWeight]) -> dict[str, StoredTensor]:
        stored = {}
        for name in names:
            conversion.check_shape(name, weights[name], parameters[name])
            stored.update(conversion.parameter(name, weights[name], bits=bits[name]))
        return stored

    files = []
    for number in range(1 + config.num_layers):
        names = [name for name in parameters if file_number(name) == number]
        size_bytes = sum(conversion.stored_bytes(name, bits=bits[name]) for name in names)
        files.append(PlannedFile(names, functools.partial(build, names), size_bytes, {} if number else ties))
    return files
