"""Writes a model as a GGUF file, which llama.cpp and Ollama load, and reads its tensors back.

The `gguf` package writes the container and quantises. llama.cpp's own converter is not used: it is not installable as a
package, and it refuses every vocabulary that it has not seen before. Tensors are converted and written in chunks, or
matrix by matrix if their values move (gguf_layout.py). gguf_architectures.py lists the kinds of model that can be written.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Literal, NamedTuple

import gguf
import numpy as np
import torch
from torch import Tensor

from kernels.frozen_matrix import FrozenMatrix
from model.formats.gguf_architectures import gguf_architecture, gguf_keys, rope_tensors
from model.formats.gguf_layout import Settings, TensorLayout, matrices_shape
from model.formats.gguf_tokenizer import GgufTokenizer
from model.formats.merged_weights import LazyTensor, MergedWeight, OnProgress
from model.formats.weights import TensorType, in_dtype
from model.hardware.mapped_memory import map_file, release_pages
from protocol.errors import NoGgufError

_TYPE_NAMES = {"float32": "F32", "float16": "F16", "bfloat16": "BF16", "q8_0": "Q8_0", "q4_0": "Q4_0", "mxfp4": "MXFP4"}
_ALWAYS_FP32 = (
    "position_embd.weight",
    "ffn_gate_inp.weight",
    "ffn_gate_inp_shexp.weight",
    "conv1d.weight",
    "conv.weight",
    ".bias",
)
"""Small matrices to which the results are sensitive, or which llama.cpp accepts in no other dtype."""
_VALUE_TYPES = {
    bool: gguf.GGUFValueType.BOOL,
    int: gguf.GGUFValueType.UINT32,
    float: gguf.GGUFValueType.FLOAT32,
    str: gguf.GGUFValueType.STRING,
    list: gguf.GGUFValueType.ARRAY,
}
_BLOCK = 32
"""Values of a row that share a scale in q8_0 and q4_0."""


class _GgufTensor(NamedTuple):
    """A tensor of the file. `name` is llama.cpp's, and `source` is that of the weight in `transformers`, if it has one."""

    name: str
    source: str
    weight: MergedWeight
    layout: TensorLayout
    precision: TensorType | Literal["mxfp4"]

    @property
    def shape(self) -> torch.Size:
        return self.layout.shape(self.weight.shape)

    @property
    def kind(self) -> Any:
        return gguf.GGMLQuantizationType[_TYPE_NAMES[self.precision]]

    @property
    def size_bytes(self) -> int:
        block_values, block_bytes = gguf.GGML_QUANT_SIZES[self.kind]
        return int(self.shape.numel() // block_values * block_bytes)


def write_gguf(
    path: Path,
    *,
    settings: Settings,
    weights: Mapping[str, MergedWeight],
    tokenizer: GgufTokenizer,
    precision: TensorType,
    texts: Mapping[str, str],
    on_progress: OnProgress | None = None,
) -> None:
    """Write the file.

    Args:
        settings: the configuration of the text model, as `to_dict` of transformers returns it.
        weights: by their names in `transformers`, without a tied head. Matrices are [outputs, inputs].
        precision: of the matrices. Norms and biases stay in fp32.
        texts: further keys, such as `general.name` and `tokenizer.chat_template`. Empty ones are left out.

    Raises:
        NoGgufError: the family, a setting or the name of a weight is not known.
        DataError: a weight is too large for float16.
        OSError: the file cannot be written.
    """
    architecture = gguf_architecture(settings)
    keys = gguf_keys(settings)
    with closing(gguf.GGUFWriter(path, architecture.name)) as writer:
        for key, text in texts.items():
            writer.add_string(key, text)
        for key, value in keys.items():
            writer.add_key_value(f"{architecture.name}.{key}", value, _VALUE_TYPES[type(value)])
        writer.add_file_type(
            gguf.LlamaFileType["ALL_F32" if precision == "float32" else f"MOSTLY_{_TYPE_NAMES[precision]}"]
        )
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        tokenizer.add_to(writer, architecture=architecture.name)
        tensors = _tensors(settings, weights, precision)
        for entry in tensors:
            writer.add_tensor_info(
                entry.name, entry.shape, np.dtype(np.float32), entry.size_bytes, raw_dtype=entry.kind
            )
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    total_bytes = sum(tensor.size_bytes for tensor in tensors)
    written_bytes = 0
    with path.open("ab") as file:  # the writer accepts only whole tensors
        writer.write_padding(file, file.tell())
        for tensor in tensors:
            for chunk in _encoded_chunks(tensor):
                written_bytes += file.write(chunk.data)
                if on_progress:
                    on_progress(written_bytes, total_bytes)
            writer.write_padding(file, file.tell())


def check_writable(settings: Settings, weights: Mapping[str, MergedWeight]) -> None:
    """Raise the NoGgufError that `write_gguf` would raise."""
    _tensors(settings, weights, "float32")


def read_gguf(
    path: Path, *, settings: Settings, weights: Mapping[str, MergedWeight], precision: TensorType
) -> dict[str, LazyTensor]:
    """The values of `weights` in the file that `write_gguf` has written with these arguments. Quantized ones become float16.

    The tensors are found from the end of the file, because `gguf.GGUFReader` makes several arrays for every token.
    """
    content = torch.frombuffer(map_file(path), dtype=torch.uint8)
    start = len(content)
    parts: dict[str, list[tuple[_GgufTensor, Tensor]]] = {}
    for tensor in reversed(_tensors(settings, weights, precision)):
        start -= gguf.GGUFWriter.ggml_pad(tensor.size_bytes, gguf.GGUF_DEFAULT_ALIGNMENT)
        num_experts, num_rows = (1, 1, *tensor.shape)[-3:-1]
        encoded = content[start : start + tensor.size_bytes].view(num_experts, num_rows, -1)
        parts.setdefault(tensor.source, []).insert(0, (tensor, encoded))

    def read(source: str) -> LazyTensor:
        dtype = getattr(torch, parts[source][0][0].precision, torch.float16)
        chunks = (chunk.to(dtype) for chunk in _decode(parts[source]))
        return LazyTensor(torch.empty(weights[source].shape, dtype=dtype, device="meta"), chunks)

    return {source: read(source) for source in weights}


def _tensors(settings: Settings, weights: Mapping[str, MergedWeight], precision: TensorType) -> list[_GgufTensor]:
    architecture = gguf_architecture(settings)
    num_layers = gguf_keys(settings)["block_count"]
    assert isinstance(num_layers, int)
    kind = next(kind for kind, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture.name)
    names = gguf.get_tensor_name_map(kind, num_layers)
    tensors = [
        _GgufTensor(name, "", MergedWeight(tensor), TensorLayout(name=name), "float32")
        for name, tensor in rope_tensors(settings).items()
    ]
    for source, weight in weights.items():
        for layout in architecture.layouts(settings, source, weight.shape):
            name = (
                layout.name
                if layout.name.startswith("blk.")
                else names.get_name(layout.name, try_suffixes=(".weight", ".bias"))
            )
            if name is None:
                raise NoGgufError(f"GGUF has no name for the weight {source}")
            tensor_precision = _precision_of(name, layout.shape(weight.shape), precision)
            is_mxfp4 = isinstance(weight.source, FrozenMatrix) and weight.source.is_mxfp4  # which loses nothing
            tensors.append(_GgufTensor(name, source, weight, layout, "mxfp4" if is_mxfp4 else tensor_precision))
    return tensors


def _matrix_shape(weight: MergedWeight) -> tuple[int, ...]:
    return (1, *matrices_shape(weight.shape))[-2:]


def _chunks(tensor: _GgufTensor) -> Iterator[Tensor]:
    """The rows of a tensor in fp32, in llama.cpp's layout."""
    weight = tensor.weight
    chunks = weight.chunks()
    if tensor.layout.moves_values:
        matrices = weight.experts() if len(tensor.shape) == 3 else [weight]
        chunks = (matrix.convert(tensor.name, "float32").whole().view(_matrix_shape(weight)) for matrix in matrices)
    return (tensor.layout.to_file(chunk.to("cpu", torch.float32)) for chunk in chunks)


def _decode(parts: list[tuple[_GgufTensor, Tensor]]) -> Iterator[Tensor]:
    """The inverse of `_encoded_chunks`, for the tensors of one weight and their bytes [experts, rows, bytes per row]."""

    def values(tensor: _GgufTensor, encoded: Tensor) -> Iterator[Tensor]:
        for rows in MergedWeight(encoded).chunks():
            yield tensor.layout.original_values(torch.from_numpy(gguf.dequantize(rows.numpy(), tensor.kind)))

    first, experts = parts[0]
    for expert in range(len(experts)):
        if not first.layout.moves_values:
            yield from values(first, experts[expert])
            continue
        matrix = torch.empty(_matrix_shape(first.weight))
        for tensor, encoded in parts:
            tensor.layout.put_back(torch.cat([*values(tensor, encoded[expert])]), matrix=matrix)
        yield matrix


def _precision_of(name: str, shape: torch.Size, requested: TensorType) -> TensorType:
    if len(shape) == 1 or name.endswith(_ALWAYS_FP32):
        return "float32"
    if requested not in ("q8_0", "q4_0"):
        return requested
    if shape[-1] % _BLOCK:
        return "float16"
    return requested if name.startswith("blk.") else "q8_0"  # errors of the head change the logits directly


def _encoded_chunks(tensor: _GgufTensor) -> Iterator[np.ndarray[Any, Any]]:
    if tensor.precision == "mxfp4":
        yield from _mxfp4_experts(tensor)
        return
    for chunk in _chunks(tensor):
        if tensor.precision == "q8_0" or tensor.precision == "q4_0":
            yield np.ascontiguousarray(gguf.quantize(chunk.contiguous().numpy(), tensor.kind))
        else:
            yield in_dtype(tensor.name, chunk, tensor.precision).contiguous().view(torch.uint8).numpy()


def _mxfp4_experts(tensor: _GgufTensor) -> Iterator[np.ndarray[Any, Any]]:
    """llama.cpp's blocks have the exponent first. Their byte i has the values i and i + 16."""
    matrices = tensor.weight.source
    assert isinstance(matrices, FrozenMatrix)
    for codes, exponents in map(matrices.expert, range(len(matrices.values))):
        assert exponents is not None
        first, second = torch.stack([codes & 15, codes >> 4], dim=-1).view(len(codes), -1, 2, _BLOCK // 2).unbind(2)
        blocks = torch.cat([exponents.view(len(codes), -1, 1), first | second << 4], dim=-1)
        yield blocks[tensor.layout.order].contiguous().numpy()
        release_pages(codes)
