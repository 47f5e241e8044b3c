"""Exports our models in Hugging Face's format.

An exported folder can be loaded with AutoModelForCausalLM and AutoTokenizer, without custom code. Our parameters have
the same names as in `transformers`, so weights need no conversion. JSON files beside them describe the model's shape and
the tokenizer.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from model.formats.huggingface import LLAMA3_ROPE
from model.formats.weights import encode_chunks
from model.lora import SCALE, AdaptedLinear
from model.tokenizer import END_TOKENS, PADDING, Tokenizer
from model.transformer import Transformer
from protocol.errors import CheckpointError, DataError
from protocol.files import write_atomically
from protocol.manifest import ModelSpec

_BYTE_FF = "ÿ"
"""How byte-level tokenizers write byte 0xFF, which never occurs in UTF-8."""


def export_huggingface(
    folder: Path,
    *,
    config: ModelSpec,
    weights: Mapping[str, Tensor],
    tokenizer: bytes,
    end_of_text: str,
    chat_template: str = "",
) -> None:
    """Write config.json, generation_config.json, model.safetensors, tokenizer.json and tokenizer_config.json.

    Args:
        folder: made if missing; files of these names are replaced.
        weights: the model's state dict.
        tokenizer: the bytes of its tokenizer.json.
        end_of_text: the token that ends a text.
        chat_template: see `read_chat_template` in model/formats/huggingface.py.

    Raises:
        DataError: the tokenizer does not belong to the model.
        CheckpointError: the folder cannot be written.
    """
    loaded = Tokenizer(tokenizer, end_of_text=end_of_text)
    if loaded.vocab_size > config.vocab_size:
        raise DataError(
            f"the tokenizer has {loaded.vocab_size} tokens and the model {config.vocab_size}; "
            "use the run's own tokenizer"
        )
    document = json.loads(tokenizer)
    begin_id = next(iter(loaded.encode("")), loaded.eot_id)  # Llama's tokenizers begin each text with a token
    padding_id = _padding_id(document, begin_id=begin_id, end_id=loaded.eot_id, chat_template=chat_template)
    special_ids = {"bos": begin_id, "eos": loaded.eot_id, "pad": padding_id}
    names = {token["id"]: token["content"] for token in document["added_tokens"]}
    token_ids: dict[str, Any] = {f"{kind}_token_id": number for kind, number in special_ids.items()}
    if len(loaded.end_ids) > 1:
        token_ids["eos_token_id"] = sorted(loaded.end_ids)
    token_names = {f"{kind}_token": names.get(number, end_of_text) for kind, number in special_ids.items()}
    template = {"chat_template": chat_template} if chat_template else {}
    documents = {
        "config.json": _model_config(config) | token_ids,
        "generation_config.json": token_ids,
        "tokenizer.json": document,
        "tokenizer_config.json": _tokenizer_config(config) | token_names | template,
    }
    _write(folder, "model.safetensors", weights, documents)


def export_adapters(folder: Path, model: Transformer) -> None:
    """Write the adapters as a folder that `peft` can load on top of the published model.

    Raises:
        CheckpointError: the folder cannot be written.
    """
    weights = {f"base_model.model.{name}.weight": p for name, p in model.named_parameters() if ".lora_" in name}
    layers = {name: module for name, module in model.named_modules() if isinstance(module, AdaptedLinear)}
    rank = next(iter(layers.values())).lora_A.shape[0]
    settings = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "r": rank,
        "lora_alpha": SCALE * rank,
        "target_modules": sorted({name.rpartition(".")[2] for name in layers}),
    }
    _write(folder, "adapter_model.safetensors", weights, {"adapter_config.json": settings})


def _write(folder: Path, name: str, weights: Mapping[str, Tensor], documents: Mapping[str, object]) -> None:
    """Write the weights to the file `name`, and each document as JSON."""
    if any((folder / other).exists() for other in {"config.json", "adapter_config.json"} - documents.keys()):
        raise CheckpointError(f"{folder} already contains another kind of model; choose another folder")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / name, encode_chunks(weights, metadata={"format": "pt"}))
        for file, document in documents.items():
            write_atomically(folder / file, [json.dumps(document, indent=2).encode() + b"\n"])
    except OSError as error:
        raise CheckpointError(
            f"cannot export to {folder}: {error.strerror}; free space or name another folder"
        ) from None


def _padding_id(tokenizer: dict[str, Any], *, begin_id: int, end_id: int, chat_template: str) -> int:
    """The id of the token that pads batches; adds one to `tokenizer` if necessary.

    Most published tokenizers have special tokens besides those that begin and end a text or mark the turns of a chat, so
    one of them is used. Ours have none, and the model has embeddings for the run's vocabulary only. So a new token
    replaces the token for byte 0xFF, which never occurs in text.
    """
    added = tokenizer["added_tokens"]
    special = [token for token in added if token["special"] and token["id"] not in (begin_id, end_id)]
    special = [each for each in special if each["content"] not in END_TOKENS and each["content"] not in chat_template]
    if special:
        return int(max(special, key=lambda token: ("pad" in token["content"], token["id"]))["id"])
    vocabulary = tokenizer["model"]["vocab"]
    if _BYTE_FF not in vocabulary:
        return end_id  # not a byte-level tokenizer
    padding_id = vocabulary[PADDING] = vocabulary.pop(_BYTE_FF)
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    added.append({"id": padding_id, "content": PADDING, "special": True, **flags})
    return int(padding_id)


def _model_config(config: ModelSpec) -> dict[str, Any]:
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
        "sliding_window": config.max_sequence_tokens if config.family == "mistral" else None,
        # Version 5 of transformers reads rope_parameters and dtype; version 4 reads the other names.
        "rope_parameters": rope | {"rope_theta": config.rope_theta},
        "rope_scaling": rope,
        "rope_theta": config.rope_theta,
        "dtype": "float32",
        "torch_dtype": "float32",
        "transformers_version": "5.0.0",  # without it, 4.57 warns that the tokenizer is wrong
    }


def _tokenizer_config(config: ModelSpec) -> dict[str, Any]:
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "padding_side": "left",  # generation continues at the right end of each prompt
        # Without this, version 4 adds token_type_ids, which `generate` refuses.
        "model_input_names": ["input_ids", "attention_mask"],
        "model_max_length": config.max_sequence_tokens,
        "clean_up_tokenization_spaces": False,
    }
