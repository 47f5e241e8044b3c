"""Writes a model as a GGUF file, which llama.cpp and Ollama load, and reads its tensors back.

The `gguf` package writes the container and quantises. llama.cpp's own converter is not used: it is not installable as a
package, and it refuses every vocabulary that it has not seen before. Tensors are converted and written in chunks.
gguf_architectures.py lists the kinds of model that can be written.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import gguf
import numpy as np
import torch
from torch import Tensor

from model.formats.gguf_architectures import Settings, gguf_architecture, gguf_keys, head_dim, rope_tensors
from model.formats.gguf_tokenizer import GgufTokenizer
from model.formats.merged_weights import LazyTensor, MergedWeight, OnProgress
from model.formats.weights import TensorType, in_dtype
from model.hardware.mapped_memory import map_file
from protocol.errors import NoGgufError

_TYPE_NAMES = {"float32": "F32", "float16": "F16", "bfloat16": "BF16", "q8_0": "Q8_0", "q4_0": "Q4_0"}
_ALWAYS_FP32 = "position_embd.weight", "ffn_gate_inp.weight"
"""Small matrices to which the results are sensitive: learnt positions, and the router that chooses the experts."""
_VALUE_TYPES = {int: gguf.GGUFValueType.UINT32, float: gguf.GGUFValueType.FLOAT32, str: gguf.GGUFValueType.STRING}
_BLOCK = 32
"""Values of a row that share a scale in q8_0 and q4_0."""


class _GgufTensor(NamedTuple):
    """A tensor of the file. `name` is llama.cpp's, and `source` is that of the weight in `transformers`, if it has one."""

    name: str
    source: str
    weight: MergedWeight
    precision: TensorType

    @property
    def kind(self) -> Any:
        return gguf.GGMLQuantizationType[_TYPE_NAMES[self.precision]]

    @property
    def size_bytes(self) -> int:
        block_values, block_bytes = gguf.GGML_QUANT_SIZES[self.kind]
        return int(self.weight.shape.numel() // block_values * block_bytes)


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
        tokenizer.add_to(writer)
        tensors = [*_tensors(settings, weights, precision)]
        for entry in tensors:
            writer.add_tensor_info(
                entry.name, entry.weight.shape, np.dtype(np.float32), entry.size_bytes, raw_dtype=entry.kind
            )
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    total_bytes = sum(tensor.size_bytes for tensor in tensors)
    written_bytes = 0
    with path.open("ab") as file:  # the writer accepts only whole tensors
        writer.write_padding(file, file.tell())
        for tensor in tensors:
            for chunk in _chunks(settings, tensor.name, tensor.weight):
                written_bytes += file.write(_encode(tensor, chunk).data)
                if on_progress:
                    on_progress(written_bytes, total_bytes)
            writer.write_padding(file, file.tell())


def read_gguf(
    path: Path, *, settings: Settings, weights: Mapping[str, MergedWeight], precision: TensorType
) -> dict[str, LazyTensor]:
    """The values of `weights` in the file that `write_gguf` has written with these arguments. Quantized ones become float16.

    The tensors are found from the end of the file, because `gguf.GGUFReader` makes several arrays for every token.
    """
    content = torch.frombuffer(map_file(path), dtype=torch.uint8)
    start = len(content)
    parts: dict[str, list[tuple[_GgufTensor, Tensor]]] = {}
    for tensor in reversed([*_tensors(settings, weights, precision)]):
        start -= gguf.GGUFWriter.ggml_pad(tensor.size_bytes, gguf.GGUF_DEFAULT_ALIGNMENT)
        num_experts, num_rows = (1, 1, *tensor.weight.shape)[-3:-1]
        encoded = content[start : start + tensor.size_bytes].view(num_experts, num_rows, -1)
        parts.setdefault(tensor.source, []).insert(0, (tensor, encoded))

    def read(source: str) -> LazyTensor:
        first, experts = parts[source][0]
        dtype = getattr(torch, first.precision, torch.float16)
        chunks = (
            chunk.to(dtype)
            for expert in range(len(experts))
            for tensor, encoded in parts[source]
            for chunk in _decode(settings, tensor, encoded[expert])
        )
        return LazyTensor(torch.empty(weights[source].shape, dtype=dtype, device="meta"), chunks)

    return {source: read(source) for source in weights}


def _tensors(settings: Settings, weights: Mapping[str, MergedWeight], precision: TensorType) -> Iterator[_GgufTensor]:
    architecture = gguf_architecture(settings)
    kind = next(kind for kind, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture.name)
    names = gguf.get_tensor_name_map(kind, int(gguf_keys(settings)["block_count"]))
    yield from (
        _GgufTensor(name, "", MergedWeight(tensor), "float32") for name, tensor in rope_tensors(settings).items()
    )
    for source, whole in weights.items():
        for part, weight in _split_experts(source, whole):
            name = names.get_name(part, try_suffixes=(".weight", ".bias"))
            if name is None:
                raise NoGgufError(f"GGUF has no name for the weight {part}")
            yield _GgufTensor(name, source, weight, _precision_of(name, weight.shape, precision))


def _layout(settings: Settings, name: str) -> tuple[int, float]:
    """How llama.cpp's tensor differs: the height of the heads whose rows are reordered (or 0), and an offset of its values.

    We rotate row i of a head with row i + height / 2; llama.cpp's Llama rotates neighbours.
    """
    architecture = gguf_architecture(settings)
    is_rotated = architecture.rotates_neighbours and name.endswith(("attn_q.weight", "attn_k.weight"))
    return head_dim(settings) if is_rotated else 0, architecture.norm_offset if name.endswith("norm.weight") else 0.0


def _chunks(settings: Settings, name: str, weight: MergedWeight) -> Iterator[Tensor]:
    """The rows of a tensor in fp32, in llama.cpp's layout."""
    height, offset = _layout(settings, name)
    for chunk in weight.chunks(row_multiple=height or 1):
        chunk = chunk.to("cpu", torch.float32)
        if height:
            chunk = chunk.reshape(-1, 2, height // 2, chunk.shape[1]).transpose(1, 2).flatten(0, 2)
        yield chunk + offset if offset else chunk


def _decode(settings: Settings, tensor: _GgufTensor, encoded: Tensor) -> Iterator[Tensor]:
    """The inverse of `_chunks` and `_encode`, for the bytes [rows, bytes per row] of a matrix."""
    height, offset = _layout(settings, tensor.name)
    for rows in MergedWeight(encoded).chunks(row_multiple=height or 1):
        chunk = torch.from_numpy(gguf.dequantize(rows.numpy(), tensor.kind)) - offset
        yield chunk.reshape(-1, height // 2, 2, chunk.shape[1]).transpose(1, 2).flatten(0, 2) if height else chunk


def _split_experts(name: str, weight: MergedWeight) -> Iterator[tuple[str, MergedWeight]]:
    """transformers keeps two matrices of all experts in one tensor [experts, 2 · width, inputs]. llama.cpp needs two."""
    if name.endswith("experts.gate_up_proj") and isinstance(weight.source, Tensor):
        for part, half in zip(("gate_proj", "up_proj"), weight.source.chunk(2, dim=1), strict=True):
            yield name.replace("gate_up_proj", f"{part}.weight"), MergedWeight(half)
    else:
        yield f"{name}.weight" if name.endswith("experts.down_proj") else name, weight


def _precision_of(name: str, shape: torch.Size, requested: TensorType) -> TensorType:
    if len(shape) == 1 or name.endswith(_ALWAYS_FP32):
        return "float32"
    if requested not in ("q8_0", "q4_0"):
        return requested
    if shape[-1] % _BLOCK:
        return "float16"
    return requested if name.startswith("blk.") else "q8_0"  # errors of the head change the logits directly


def _encode(tensor: _GgufTensor, chunk: Tensor) -> np.ndarray[Any, Any]:
    if tensor.precision == "q8_0" or tensor.precision == "q4_0":
        return np.ascontiguousarray(gguf.quantize(chunk.contiguous().numpy(), tensor.kind))
    return in_dtype(tensor.name, chunk, tensor.precision).contiguous().view(torch.uint8).numpy()
