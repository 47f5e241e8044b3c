"""Writes a model as a GGUF file, which llama.cpp and Ollama load.

The `gguf` package writes the container and quantises. llama.cpp's own converter is not used: it is not installable as a
package, and it refuses every vocabulary that it has not seen before. Tensors are converted and written in pieces.
gguf_architectures.py lists the kinds of model that can be written.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Literal

import gguf
import numpy as np
import torch
from torch import Tensor

from model.formats.gguf_architectures import Settings, gguf_architecture, head_dim, rope_tensors
from model.formats.gguf_tokenizer import GgufTokenizer
from model.formats.merged_weights import MergedWeight, OnProgress
from model.formats.weights import in_dtype
from protocol.errors import NoGgufError
from protocol.run.manifest import Dtype

TensorType = Dtype | Literal["q8_0", "q4_0"]

_TYPE_NAMES = {"float32": "F32", "float16": "F16", "bfloat16": "BF16", "q8_0": "Q8_0", "q4_0": "Q4_0"}
_ALWAYS_FP32 = "position_embd.weight", "ffn_gate_inp.weight"
"""Small matrices to which the results are sensitive: learnt positions, and the router that chooses the experts."""
_VALUE_TYPES = {int: gguf.GGUFValueType.UINT32, float: gguf.GGUFValueType.FLOAT32, str: gguf.GGUFValueType.STRING}
_BLOCK = 32
"""Values of a row that share a scale in q8_0 and q4_0."""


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
    keys = architecture.keys(settings)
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
        tensors = [
            (name, each, _precision_of(name, each.shape, precision)) for name, each in _tensors(settings, weights)
        ]
        total_bytes = sum(_announce(writer, name, weight.shape, kind) for name, weight, kind in tensors)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    written_bytes = 0
    with path.open("ab") as file:  # the writer accepts only whole tensors
        writer.write_padding(file, file.tell())
        for name, weight, kind in tensors:
            for piece in _pieces(settings, name, weight):
                written_bytes += file.write(_encoded(name, piece, kind).data)
                if on_progress:
                    on_progress(written_bytes, total_bytes)
            writer.write_padding(file, file.tell())


def _tensors(settings: Settings, weights: Mapping[str, MergedWeight]) -> Iterator[tuple[str, MergedWeight]]:
    """The tensors of the file, with llama.cpp's names."""
    architecture = gguf_architecture(settings)
    kind = next(kind for kind, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture.name)
    names = gguf.get_tensor_name_map(kind, int(architecture.keys(settings)["block_count"]))
    yield from ((name, MergedWeight(each)) for name, each in rope_tensors(settings).items())
    for source, weight in _with_split_experts(weights):
        name = names.get_name(source, try_suffixes=(".weight", ".bias"))
        if name is None:
            raise NoGgufError(f"GGUF has no name for the weight {source}")
        yield name, weight


def _pieces(settings: Settings, name: str, weight: MergedWeight) -> Iterator[Tensor]:
    """The rows of a tensor in fp32, in llama.cpp's layout."""
    architecture = gguf_architecture(settings)
    is_rotated = architecture.rotates_neighbours and name.endswith(("attn_q.weight", "attn_k.weight"))
    for piece in weight.pieces(row_multiple=head_dim(settings) if is_rotated else 1):
        piece = piece.to("cpu", torch.float32)
        if is_rotated:
            piece = _with_adjacent_pairs(piece, head_dim(settings))
        yield piece + architecture.norm_offset if name.endswith("norm.weight") else piece


def _with_split_experts(weights: Mapping[str, MergedWeight]) -> Iterator[tuple[str, MergedWeight]]:
    """transformers keeps two matrices of all experts in one tensor [experts, 2 · width, inputs]. llama.cpp needs two."""
    for name, weight in weights.items():
        if name.endswith("experts.gate_up_proj") and isinstance(weight.source, Tensor):
            for part, half in zip(("gate_proj", "up_proj"), weight.source.chunk(2, dim=1), strict=True):
                yield name.replace("gate_up_proj", f"{part}.weight"), MergedWeight(half)
        else:
            yield f"{name}.weight" if name.endswith("experts.down_proj") else name, weight


def _precision_of(name: str, shape: torch.Size, wanted: TensorType) -> TensorType:
    if len(shape) == 1 or name.endswith(_ALWAYS_FP32):
        return "float32"
    if wanted not in ("q8_0", "q4_0"):
        return wanted
    if shape[-1] % _BLOCK:
        return "float16"
    return wanted if name.startswith("blk.") else "q8_0"  # errors of the head change the logits directly


def _announce(writer: gguf.GGUFWriter, name: str, shape: torch.Size, precision: TensorType) -> int:
    """Returns the size of the tensor in bytes."""
    kind = gguf.GGMLQuantizationType[_TYPE_NAMES[precision]]
    block_values, block_bytes = gguf.GGML_QUANT_SIZES[kind]
    num_bytes = shape.numel() // block_values * block_bytes
    writer.add_tensor_info(name, tuple(shape), np.dtype(np.float32), num_bytes, raw_dtype=kind)
    return int(num_bytes)


def _with_adjacent_pairs(weight: Tensor, width: int) -> Tensor:
    """Reorder the rows of each head. We rotate row i with row i + width / 2; llama.cpp's Llama rotates neighbours."""
    return weight.reshape(-1, 2, width // 2, weight.shape[1]).transpose(1, 2).flatten(0, 2)


def _encoded(name: str, weight: Tensor, precision: TensorType) -> np.ndarray[Any, Any]:
    if precision == "q8_0" or precision == "q4_0":
        kind = gguf.GGMLQuantizationType[_TYPE_NAMES[precision]]
        return np.ascontiguousarray(gguf.quantize(weight.contiguous().numpy(), kind))
    return in_dtype(name, weight, precision).contiguous().view(torch.uint8).numpy()
