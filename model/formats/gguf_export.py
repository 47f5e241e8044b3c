"""Writes a model as a GGUF file, which llama.cpp and Ollama load.

The `gguf` package writes the container and quantises. llama.cpp's own converter is not used: it is not installable as a
package, and it refuses every vocabulary that it has not seen before. One tensor at a time is converted and written.
"""

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Literal

import gguf
import numpy as np
import torch
from torch import Tensor

from model.formats.gguf_tokenizer import GgufTokenizer
from model.formats.weights import in_dtype
from model.layers.rotary import stretched
from protocol.errors import DataError
from protocol.manifest import Dtype, ModelSpec

TensorType = Dtype | Literal["q8_0", "q4_0"]

_TYPE_NAMES = {"float32": "F32", "float16": "F16", "bfloat16": "BF16", "q8_0": "Q8_0", "q4_0": "Q4_0"}
_NAMES = {
    "embed_tokens": "token_embd",
    "norm": "output_norm",
    "lm_head": "output",
    "input_layernorm": "attn_norm",
    "q_proj": "attn_q",
    "k_proj": "attn_k",
    "v_proj": "attn_v",
    "o_proj": "attn_output",
    "q_norm": "attn_q_norm",
    "k_norm": "attn_k_norm",
    "post_attention_layernorm": "ffn_norm",
    "gate_proj": "ffn_gate",
    "up_proj": "ffn_up",
    "down_proj": "ffn_down",
}
_BLOCK = 32
"""Values of a row that share a scale in q8_0 and q4_0."""
_ROWS_PER_STEP = 1024


def write_gguf(
    path: Path,
    *,
    config: ModelSpec,
    weights: Mapping[str, Tensor],
    tokenizer: GgufTokenizer,
    precision: TensorType,
    texts: Mapping[str, str],
) -> None:
    """Write the file.

    Args:
        weights: in fp32, by their names in `transformers`.
        precision: of the matrices. Norms and biases stay in fp32.
        texts: further keys, such as `general.name` and `tokenizer.chat_template`. Empty ones are left out.

    Raises:
        DataError: llama.cpp cannot compute this model, or a weight is too large for float16.
        OSError: the file cannot be written.
    """
    architecture = _architecture(config)
    extra = {"rope_freqs.weight": _rope_factors(config)} if config.rope_factor != 1.0 else {}
    with closing(gguf.GGUFWriter(path, architecture)) as writer:
        for key, text in texts.items():
            writer.add_string(key, text)
        _add_shape(writer, config)
        writer.add_file_type(
            gguf.LlamaFileType["ALL_F32" if precision == "float32" else f"MOSTLY_{_TYPE_NAMES[precision]}"]
        )
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        tokenizer.add_to(writer)
        for name, factors in extra.items():
            _announce(writer, name, factors.shape, "float32")
        for name, weight in weights.items():
            _announce(writer, _gguf_name(name), weight.shape, _precision_of(name, weight.shape, precision))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        for factors in extra.values():
            writer.write_tensor_data(factors.numpy())
        for name, weight in weights.items():
            if architecture == "llama" and name.endswith(("q_proj.weight", "k_proj.weight")):
                weight = _with_adjacent_pairs(weight, config.head_dim)
            writer.write_tensor_data(_encoded(name, weight, _precision_of(name, weight.shape, precision)))


def _architecture(config: ModelSpec) -> str:
    if config.family in ("llama", "mistral"):
        return "llama"
    if config.rope_factor != 1.0:
        raise DataError(f"llama.cpp has no rope_factor for {config.family}; export with --format huggingface")
    if config.family == "qwen2" and config.head_dim * config.num_heads != config.hidden_size:
        raise DataError("llama.cpp has no separate head_size for qwen2; export with --format huggingface")
    return config.family


def _add_shape(writer: gguf.GGUFWriter, config: ModelSpec) -> None:
    writer.add_vocab_size(config.vocab_size)
    writer.add_context_length(config.max_sequence_tokens)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_block_count(config.num_layers)
    writer.add_head_count(config.num_heads)
    writer.add_head_count_kv(config.num_kv_heads)
    writer.add_key_length(config.head_dim)
    writer.add_value_length(config.head_dim)
    writer.add_rope_dimension_count(config.head_dim)
    writer.add_rope_freq_base(config.rope_theta)
    writer.add_layer_norm_rms_eps(config.norm_eps)


def _rope_factors(config: ModelSpec) -> Tensor:
    """The number by which each rotary angle is divided, [head_dim / 2]."""
    angles = 1.0 / config.rope_theta ** (torch.arange(0, config.head_dim, 2, dtype=torch.float32) / config.head_dim)
    return angles / stretched(angles, config.rope_factor)


def _gguf_name(name: str) -> str:
    parts = name.split(".")
    layer = f"blk.{parts[2]}." if name.startswith("model.layers.") else ""
    return f"{layer}{_NAMES[parts[-2]]}.{parts[-1]}"


def _precision_of(name: str, shape: torch.Size, wanted: TensorType) -> TensorType:
    if len(shape) == 1:
        return "float32"
    if wanted not in ("q8_0", "q4_0"):
        return wanted
    if shape[1] % _BLOCK:
        return "float16"
    return wanted if name.startswith("model.layers.") else "q8_0"  # errors of the head change the logits directly


def _announce(writer: gguf.GGUFWriter, name: str, shape: torch.Size, precision: TensorType) -> None:
    kind = gguf.GGMLQuantizationType[_TYPE_NAMES[precision]]
    block_values, block_bytes = gguf.GGML_QUANT_SIZES[kind]
    num_bytes = shape.numel() // block_values * block_bytes
    writer.add_tensor_info(name, tuple(shape), np.dtype(np.float32), num_bytes, raw_dtype=kind)


def _with_adjacent_pairs(weight: Tensor, head_dim: int) -> Tensor:
    """Reorder the rows of each head. We rotate row i with row i + head_dim / 2; llama.cpp's Llama rotates neighbours."""
    return weight.reshape(-1, 2, head_dim // 2, weight.shape[1]).transpose(1, 2).flatten(0, 2)


def _encoded(name: str, weight: Tensor, precision: TensorType) -> np.ndarray[Any, Any]:
    if precision == "q8_0" or precision == "q4_0":
        kind = gguf.GGMLQuantizationType[_TYPE_NAMES[precision]]
        return np.concatenate([gguf.quantize(rows.numpy(), kind) for rows in torch.split(weight, _ROWS_PER_STEP)])
    return in_dtype(name, weight, precision).contiguous().view(torch.uint8).numpy()
