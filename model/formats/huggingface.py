"""Reads pretrained models in Hugging Face's format from a folder. hub_download.py fetches such folders.

conversion.py reads the weights, and pretrained_tokenizer.py the tokenizer.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, get_args

from pydantic import ValidationError

from model.architectures.wrapped.safe_settings import OWN_MODEL_KEY, allowed_settings
from model.formats.pretrained_files import CARD_FILE
from model.formats.pretrained_tensors import SourceFile
from protocol.errors import DataError, first_problem
from protocol.run.manifest import HUB_NAME, MAX_SEQUENCE_TOKENS, Family, ModelSpec

WEIGHT_FILES = "model*.safetensors"
WEIGHT_INDEX = "model.safetensors.index.json"
LLAMA3_ROPE = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
"""The only stretched rotary embedding that model/architectures/layers/rotary.py computes."""
OTHER_MODEL = "the run's config.json describes another model than the one that was trained; tell the organiser"


def read_config(folder: Path) -> ModelSpec:
    """The shape of a pretrained model for which `is_our_decoder` is true.

    Raises:
        DataError: config.json is missing or damaged.
    """
    return _decoder_spec(allowed_settings(read_json(folder / "config.json")).kept, folder)


def describes_decoder(config: Mapping[str, Any], spec: ModelSpec) -> bool:
    """Whether the content of a config.json describes this model. Only the length of its context may differ."""
    try:
        found = _decoder_spec(config, Path())
    except DataError:
        return False
    same = {"head_size": spec.head_size, "max_sequence_tokens": spec.max_sequence_tokens}
    return _is_our_decoder(config) and found.head_dim == spec.head_dim and found.model_copy(update=same) == spec


def _decoder_spec(config: Mapping[str, Any], folder: Path) -> ModelSpec:
    document = _without_nulls(config)
    rope = _rope(document)
    try:
        context = min(int(document["max_position_embeddings"]), MAX_SEQUENCE_TOKENS)
        return ModelSpec(
            family=document["model_type"],
            vocab_size=int(document["vocab_size"]),
            hidden_size=int(document["hidden_size"]),
            intermediate_size=int(document["intermediate_size"]),
            num_layers=int(document["num_hidden_layers"]),
            num_heads=int(document["num_attention_heads"]),
            num_kv_heads=int(document.get("num_key_value_heads", document["num_attention_heads"])),
            head_size=int(document.get("head_dim", 0)),
            max_sequence_tokens=context,
            sliding_window=_sliding_window(config),
            rope_theta=float(rope["rope_theta"]),
            rope_factor=float(rope["factor"]) if rope["rope_type"] == "llama3" else 1.0,
            norm_eps=float(document["rms_norm_eps"]),
            tie_embeddings=bool(document.get("tie_word_embeddings")),
        )
    except KeyError as error:
        raise DataError(
            f"{folder}/config.json has no {error.args[0]}, or a wrong value for it; download the model again"
        ) from None
    except ValidationError as error:
        raise DataError(f"{first_problem(error, f'{folder}/config.json', remedy='')}; use another model") from None
    except (TypeError, ValueError) as error:
        raise DataError(f"{folder}/config.json has a wrong value ({error}); download the model again") from None


def is_our_decoder(folder: Path) -> bool:
    """Whether model/architectures/transformer.py computes this pretrained model. Others are left to model/architectures/wrapped/.

    Raises:
        DataError: config.json is missing or damaged.
    """
    return _is_our_decoder(read_json(folder / "config.json"))


def _is_our_decoder(config: Mapping[str, Any]) -> bool:
    document = _without_nulls(config)
    family = document.get("model_type")
    rope = _rope(document)
    is_known_rope = rope["rope_type"] == "default" or rope.items() >= ({"rope_type": "llama3"} | LLAMA3_ROPE).items()
    return (
        family in get_args(Family)
        and is_known_rope
        and (document | rope).get("partial_rotary_factor", 1.0) == 1.0
        and document.get("is_causal", True)
        and document.get("hidden_act", "silu") == "silu"
        # With a sliding window, Qwen has it in some layers only.
        and not any(document.get(name) for name in ("attention_bias", "mlp_bias", "use_sliding_window"))
        and not (family == "mistral" and "layer_types" in document)
    )


def published_quantization(folder: Path) -> Literal["", "nf4", "mxfp4"]:
    """The format of the model's 4-bit weights, if it has any. Raises DataError if it is quantized in another way."""
    document = read_json(folder / "config.json")
    parts = [part for part in (document, document.get("text_config")) if isinstance(part, dict)]
    match next(filter(None, (part.get("quantization_config") for part in parts)), None):
        case None:
            return ""
        case {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}:
            return "nf4"
        case {"quant_method": "mxfp4"} if document.get("model_type") == "gpt_oss":
            return "mxfp4"
    raise DataError(
        f"{folder} is quantized in a format that cannot be trained (quantization_config); use its version in 16 bits, or "
        "one in bitsandbytes NF4 (often named bnb-4bit) with --lora"
    )


def _without_nulls(config: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in config.items() if value is not None}


def _sliding_window(document: Mapping[str, Any]) -> int:
    """Mistral's window; 0 for none. As in transformers, null means none, but a missing key means 4,096."""
    window = document.get("sliding_window", 4096) if document["model_type"] == "mistral" else None
    return min(int(window or 0), MAX_SEQUENCE_TOKENS)


def _rope(document: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of the rotary embedding. Versions of transformers write them under different names."""
    rope = document.get("rope_scaling") or document.get("rope_parameters") or {}  # as in transformers
    if not isinstance(rope, dict):
        return {"rope_type": rope}
    return {"rope_type": rope.get("type", "default"), "rope_theta": document.get("rope_theta", 10_000.0)} | rope


def is_own_model(folder: Path) -> bool:
    """Whether this is the export of a model that began with random weights in one of our runs."""
    return optional_json(folder / "config.json").get(OWN_MODEL_KEY) is True


def read_licence(folder: Path) -> str:
    """The Hub's name for the licence in a model's card; empty if it names none, or one that the Hub does not list."""
    licence = _card_field(folder, "license", "[a-z0-9._-]{1,64}")
    return "" if licence == "other" else licence


def read_base_model(folder: Path) -> str:
    """The model on the Hub from which this one was made, by its card; empty if that names none."""
    return _card_field(folder, "base_model", HUB_NAME)


def _card_field(folder: Path, name: str, pattern: str) -> str:
    """A value in the metadata of a model's card, or the first one of a list."""
    try:
        card = (folder / CARD_FILE).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    metadata = card.partition("\n---")[0] if card.startswith("---") else ""
    found = re.search(rf"""^{name}:\s*(?:- +)?["']?({pattern})["']? *$""", metadata, re.MULTILINE)
    return found[1] if found else ""


def local_sources(folder: Path) -> list[SourceFile]:
    """The `weight_files` of a folder. Raises DataError if one is missing."""
    try:
        files = [SourceFile(str(path.absolute()), path.stat().st_size) for path in weight_files(folder)]
    except OSError as error:
        raise DataError(f"the weights in {folder} cannot be read ({error}); download the model again") from None
    if not files:
        raise DataError(f"{folder} has no {WEIGHT_FILES}; use a model with weights in this format")
    return files


def weight_files(folder: Path) -> list[Path]:
    """The files that transformers reads. Others may be left over from an earlier version of the model.

    Raises:
        DataError: the index of the weights is damaged, or names a file outside the folder.
    """
    if (folder / "model.safetensors").is_file():
        return [folder / "model.safetensors"]
    if (folder / WEIGHT_INDEX).is_file():
        places = read_json(folder / WEIGHT_INDEX).get("weight_map", {})
        if not isinstance(places, dict) or not all(map(_is_inner_path, places.values())):
            raise DataError(
                f"{folder / WEIGHT_INDEX} names something that is not a file of its folder; use another model"
            )
        return [folder / name for name in sorted(set(places.values()))]
    return sorted(folder.glob(WEIGHT_FILES))


def _is_inner_path(name: object) -> bool:
    return isinstance(name, str) and name.isprintable() and all(part and part[0] != "." for part in name.split("/"))


def optional_json(path: Path) -> dict[str, Any]:
    """The content of a JSON file; empty if there is no such file. Raises DataError if it is damaged."""
    return read_json(path) if path.is_file() else {}


def read_json(path: Path) -> dict[str, Any]:
    try:
        document = json.loads(path.read_text(encoding="utf-8"))
    except OSError, ValueError, RecursionError:
        raise DataError(f"{path} is missing or cannot be read; use a Hugging Face model that has this file") from None
    return document if isinstance(document, dict) else {}
