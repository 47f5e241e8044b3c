"""Exports our models in Hugging Face's format.

An exported folder can be loaded with AutoModelForCausalLM and AutoTokenizer, without custom code. Our parameters have
the same names as in `transformers`, so weights need no conversion. The files beside them are those of the pretrained model
that a run began with (`kept_files`), or are made from the manifest (`built_files`).
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, get_args

from model.architectures.wrapped.safe_settings import OWN_MODEL_KEY, allowed_settings
from model.data.tokenizer import END_TOKENS, PADDING, Tokenizer
from model.data.tokenizer_limits import check_added_tokens
from model.formats.huggingface import LLAMA3_ROPE
from model.formats.merged_weights import MergedWeight, OnProgress, write_safetensors
from model.formats.pretrained_files import PretrainedFiles, json_file
from protocol.run.manifest import Dtype, ModelSpec, TransformersSpec

PLAIN_TOKENIZER: dict[str, Any] = {
    "tokenizer_class": "PreTrainedTokenizerFast",
    "padding_side": "left",  # generation continues at the right end of each prompt
    # Without this, version 4 adds token_type_ids, which `generate` refuses.
    "model_input_names": ["input_ids", "attention_mask"],
    "clean_up_tokenization_spaces": False,
}
"""The tokenizer_config.json with which `transformers` takes tokenizer.json as it is."""
_BYTE_FF = "ÿ"
"""How byte-level tokenizers write byte 0xFF, which never occurs in UTF-8."""


def export_huggingface(
    folder: Path,
    *,
    weights: Mapping[str, MergedWeight],
    files: Mapping[str, bytes],
    dtype: Dtype = "float32",
    on_progress: OnProgress | None = None,
) -> None:
    """Write the weights and `files` into a new or empty folder.

    Raises:
        DataError: a weight is too large for float16.
        OSError: the folder cannot be written.
    """
    folder.mkdir(parents=True, exist_ok=True)
    tensors = {name: weights[name].convert(name, dtype) for name in sorted(weights)}
    write_safetensors(folder / "model.safetensors", tensors, on_progress=on_progress)
    for name, data in files.items():
        (folder / name).write_bytes(data)


def kept_files(source: PretrainedFiles, *, tokenizer: Tokenizer, dtype: Dtype) -> dict[str, bytes]:
    """The files of a pretrained model for its export, by name.

    Args:
        source: the result of `PretrainedFiles.allowed`.
        tokenizer: the run's own. It replaces the tokenizer.json of `source`, which no peer has loaded.
        dtype: replaces every dtype in config.json. `transformers` rounds the weights to that one when it loads them.

    Raises:
        DataError: its tokenizer could use up the memory of the program that loads it.
    """
    files = {**source.files, "tokenizer.json": tokenizer.to_json()}
    check_added_tokens(files["tokenizer.json"], source.token_settings)
    config = source.settings("config.json")
    # Without any dtype, `transformers` would take that of the first tensor, which may belong to a vision part.
    missing = {} if config.get("dtype") or config.get("torch_dtype") else {"torch_dtype": dtype}
    if (changed := _with_dtype(config, dtype) | missing) != config:
        files["config.json"] = json_file(changed)
    return files


def _with_dtype(config: Mapping[str, Any], dtype: Dtype) -> dict[str, Any]:
    parts = {key: _with_dtype(value, dtype) for key, value in config.items() if isinstance(value, dict)}
    keys = [key for key in ("dtype", "torch_dtype") if config.get(key) in get_args(Dtype)]
    return {**config, **parts, **dict.fromkeys(keys, dtype)}


def built_files(
    config: ModelSpec | TransformersSpec,
    *,
    tokenizer: bytes,
    end_of_text: str,
    chat_template: str = "",
    dtype: Dtype = "float32",
) -> dict[str, bytes]:
    """config.json, generation_config.json, tokenizer.json and tokenizer_config.json for a run from scratch.

    Args:
        tokenizer: the bytes of its tokenizer.json.
        end_of_text: the token that ends a text.
        chat_template: in Jinja; empty for a model of plain text.

    Raises:
        DataError: the tokenizer does not belong to the model.
    """
    loaded = Tokenizer(tokenizer, end_of_text=end_of_text)
    loaded.check_fits(config.vocab_size)
    document = json.loads(loaded.to_json())
    begin_id = next(iter(loaded.encode("")), loaded.eot_id)  # Llama's tokenizers begin each text with a token
    padding_id = _padding_id(document, begin_id=begin_id, end_id=loaded.eot_id, chat_template=chat_template)
    special_ids = {"bos": begin_id, "eos": loaded.eot_id, "pad": padding_id}
    names = {token["id"]: token["content"] for token in document["added_tokens"]}
    token_ids: dict[str, Any] = {f"{kind}_token_id": number for kind, number in special_ids.items()}
    if len(loaded.end_ids) > 1:
        token_ids["eos_token_id"] = sorted(loaded.end_ids)
    token_names = {f"{kind}_token": names.get(number, end_of_text) for kind, number in special_ids.items()}
    template = {"chat_template": chat_template} if chat_template else {}
    context = {"model_max_length": config.max_sequence_tokens}
    documents = {
        "config.json": model_settings(config, dtype) | token_ids | {OWN_MODEL_KEY: True},
        "generation_config.json": token_ids,
        "tokenizer.json": document,
        "tokenizer_config.json": PLAIN_TOKENIZER | context | token_names | template,
    }
    return {name: json_file(document) for name, document in documents.items()}


def _padding_id(tokenizer: dict[str, Any], *, begin_id: int, end_id: int, chat_template: str) -> int:
    """The id of the token that pads batches; adds one to `tokenizer` if necessary.

    Most pretrained tokenizers have special tokens besides those that begin and end a text or mark the turns of a chat, so
    one of them is used. Ours have none, and the model has embeddings for the run's vocabulary only. So a new token
    replaces the token for byte 0xFF, which never occurs in text.
    """
    added = tokenizer["added_tokens"]
    special = [token for token in added if token["special"] and token["id"] not in (begin_id, end_id)]
    special = [
        token for token in special if token["content"] not in END_TOKENS and token["content"] not in chat_template
    ]
    if special:
        return int(max(special, key=lambda token: ("pad" in token["content"], token["id"]))["id"])
    vocabulary = tokenizer["model"]["vocab"]
    if _BYTE_FF not in vocabulary:
        return end_id  # not a byte-level tokenizer
    padding_id = vocabulary[PADDING] = vocabulary.pop(_BYTE_FF)
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    added.append({"id": padding_id, "content": PADDING, "special": True, **flags})
    return int(padding_id)


def model_settings(config: ModelSpec | TransformersSpec, dtype: Dtype = "float32") -> dict[str, Any]:
    """The configuration of a model's text part for `transformers`. Our decoder's has no ids of special tokens."""
    if isinstance(config, TransformersSpec):
        return allowed_settings(json.loads(config.settings)).kept | {"dtype": dtype}
    rope: dict[str, Any] = {"rope_type": "default"}
    if config.rope_factor != 1.0:
        rope = {"rope_type": "llama3", "factor": config.rope_factor} | LLAMA3_ROPE
    return {
        "architectures": [f"{config.family.capitalize()}ForCausalLM"],
        "model_type": config.family,
        "vocab_size": config.vocab_size,
        "hidden_size": config.hidden_size,
        "intermediate_size": config.intermediate_size,
        "num_hidden_layers": config.num_layers,
        "num_attention_heads": config.num_heads,
        "num_key_value_heads": config.num_kv_heads,
        "head_dim": config.head_dim,
        "max_position_embeddings": config.max_sequence_tokens,
        "rms_norm_eps": config.norm_eps,
        "tie_word_embeddings": config.tie_embeddings,
        "hidden_act": "silu",
        "attention_bias": False,
        "mlp_bias": False,
        "sliding_window": config.sliding_window or None,
        # Version 5 of transformers reads rope_parameters and dtype; version 4 reads the other names.
        "rope_parameters": rope | {"rope_theta": config.rope_theta},
        "rope_scaling": rope,
        "rope_theta": config.rope_theta,
        "dtype": dtype,
        "torch_dtype": dtype,
        "transformers_version": "5.0.0",  # without it, 4.57 warns that the tokenizer is wrong
    }
