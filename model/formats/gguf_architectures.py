"""The kinds of model that gguf_export.py can write, and their settings as the keys of a GGUF file.

A kind is listed only if the `gguf` package knows the names of its tensors, and a test shows that llama.cpp computes the
same probabilities as `transformers`. llama.cpp has fixed values for many settings and would ignore others without a
warning. So each kind names the values that it needs, and a model with other values is refused.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from model.architectures.layers.rotary import scale_frequencies
from model.formats.huggingface import LLAMA3_ROPE
from protocol.errors import NoGgufError, one_line

Settings = Mapping[str, Any]
Keys = dict[str, int | float | str]
"""Keys without the architecture's prefix. llama.cpp checks their types, so 1 and 1.0 differ."""


@dataclass(frozen=True, slots=True)
class GgufArchitecture:
    """One kind of model.

    Attributes:
        name: llama.cpp's name for it.
        keys: makes its keys from the settings, or raises NoGgufError.
        rotates_neighbours: llama.cpp rotates adjacent values of a head, and transformers its two halves.
        norm_offset: what transformers adds to the weights of the norms when it computes.
    """

    name: str
    keys: Callable[[Settings], Keys]
    rotates_neighbours: bool = False
    norm_offset: float = 0.0


def gguf_architecture(settings: Settings) -> GgufArchitecture:
    """The kind of a model. Raises NoGgufError if it is not listed."""
    if settings.get("model_type") not in _ARCHITECTURES:
        raise NoGgufError(f"no GGUF can be written for {settings.get('model_type')}")
    return _ARCHITECTURES[settings["model_type"]]


def gguf_keys(settings: Settings) -> Keys:
    """The keys of a model. Raises NoGgufError if its kind is not listed, or if the file cannot hold a setting."""
    try:
        keys = gguf_architecture(settings).keys(settings)
    except NoGgufError:
        raise
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:
        # The trial does not check settings that `transformers` ignores, so these can have any type.
        raise NoGgufError(f"GGUF cannot be written for this model's settings ({one_line(error)})") from None
    for key, value in keys.items():
        is_uint32 = type(value) is int and 0 <= value < 2**32
        is_float32 = type(value) is float and abs(value) <= torch.finfo(torch.float32).max
        if not (is_uint32 or is_float32 or key == "rope.scaling.type"):
            raise _unsupported(f"{key} = {str(value)[:40]}")
    return keys


def head_dim(settings: Settings) -> int:
    """The width of one attention head."""
    return int(settings.get("head_dim") or settings["hidden_size"] // settings["num_attention_heads"])


def rope_tensors(settings: Settings) -> dict[str, Tensor]:
    """For Llama 3.1's long context, the number by which each rotary angle is divided, [head_dim / 2]."""
    rope = _rope(settings)
    if rope.get("rope_type") != "llama3":
        return {}
    width = head_dim(settings)
    angles = 1.0 / rope["rope_theta"] ** (torch.arange(0, width, 2, dtype=torch.float32) / width)
    return {"rope_freqs.weight": angles / scale_frequencies(angles, rope["factor"])}


def _require(settings: Settings, **values: object) -> None:
    """Refuse a model in which one of these settings has another value. Missing settings pass."""
    for name, value in values.items():
        if settings.get(name) is not None and settings[name] != value:
            raise _unsupported(f"{name} = {str(settings[name])[:40]}")


def _unsupported(what: str) -> NoGgufError:
    return NoGgufError(f"GGUF cannot be written for this model's setting {what}")


def _rope(settings: Settings, layer_type: str = "full_attention") -> Settings:
    rope = settings.get("rope_parameters") or {}
    return dict(rope.get(layer_type) or rope)


def _rope_keys(settings: Settings, scalings: tuple[str, ...]) -> Keys:
    rope = _rope(settings)
    kind = rope.get("rope_type")
    if kind not in ("default", *scalings):
        raise _unsupported(f"rope_type = {kind}")
    if settings["model_type"] != "phi3":
        _require(rope, partial_rotary_factor=1.0)
    if kind == "llama3":
        _require(rope, **LLAMA3_ROPE)
    keys: Keys = {
        "rope.freq_base": float(rope["rope_theta"]),
        "rope.dimension_count": int(head_dim(settings) * rope.get("partial_rotary_factor", 1.0)),
    }
    if kind in ("linear", "yarn"):
        keys |= {"rope.scaling.type": kind, "rope.scaling.factor": float(rope["factor"])}
    if kind == "yarn":
        _require(rope, beta_fast=32, beta_slow=1, truncate=True, mscale=None)
        usual = 1.0 + 0.1 * math.log(rope["factor"])
        if not math.isclose(rope.get("attention_factor") or usual, usual, rel_tol=1e-4):
            raise _unsupported("attention_factor")
        keys["rope.scaling.original_context_length"] = rope["original_max_position_embeddings"]
    return keys


def _decoder(settings: Settings, *, scalings: tuple[str, ...] = ()) -> Keys:
    """The keys of every model with RMSNorm and a rotary embedding, which may be stretched in these ways."""
    _require(settings, hidden_act="silu", attention_bias=False, mlp_bias=False, use_sliding_window=False)
    return _rope_keys(settings, scalings) | {
        "vocab_size": settings["vocab_size"],
        "context_length": settings["max_position_embeddings"],
        "embedding_length": settings["hidden_size"],
        "feed_forward_length": settings["intermediate_size"],
        "block_count": settings["num_hidden_layers"],
        "attention.head_count": settings["num_attention_heads"],
        "attention.head_count_kv": settings["num_key_value_heads"],
        "attention.key_length": head_dim(settings),
        "attention.value_length": head_dim(settings),
        "attention.layer_norm_rms_epsilon": float(settings["rms_norm_eps"]),
    }


def _llama(settings: Settings) -> Keys:
    window = settings.get("sliding_window")  # Mistral's; llama.cpp loads the file, but attends to the whole context
    return _decoder(settings, scalings=("llama3",)) | ({"attention.sliding_window": window} if window else {})


def _with_derived_head_dim(settings: Settings, *, scalings: tuple[str, ...] = ()) -> Keys:
    """For the kinds in which llama.cpp takes the heads together to be as wide as the model."""
    _require(settings, head_dim=settings["hidden_size"] / settings["num_attention_heads"])
    return _decoder(settings, scalings=scalings)


def _window_keys(settings: Settings, *, period: int) -> Keys:
    """The keys of a model with a sliding window in all layers but the last of every `period`."""
    numbers = range(1, settings["num_hidden_layers"] + 1)
    _require(settings, layer_types=["sliding_attention" if number % period else "full_attention" for number in numbers])
    rope = _rope(settings, "sliding_attention")
    _require(rope, rope_type="default")
    return {"attention.sliding_window": settings["sliding_window"], "rope.freq_base_swa": float(rope["rope_theta"])}


def _olmo3(settings: Settings) -> Keys:
    _require(_rope(settings, "sliding_attention"), rope_theta=_rope(settings).get("rope_theta"))
    return _with_derived_head_dim(settings, scalings=("yarn",)) | _window_keys(settings, period=4)


def _qwen3_moe(settings: Settings) -> Keys:
    _require(settings, norm_topk_prob=True, decoder_sparse_step=1, mlp_only_layers=[])
    return _decoder(settings) | {
        "expert_count": settings.get("num_local_experts") or settings["num_experts"],
        "expert_used_count": settings["num_experts_per_tok"],
        "expert_feed_forward_length": settings["moe_intermediate_size"],
    }


def _phi3(settings: Settings) -> Keys:
    if 0 < (settings.get("sliding_window") or 0) < settings["max_position_embeddings"]:
        raise _unsupported("sliding_window")
    return _with_derived_head_dim(settings)


def _smollm3(settings: Settings) -> Keys:
    _require(settings, no_rope_layers=[int(number % 4 != 3) for number in range(settings["num_hidden_layers"])])
    return _decoder(settings)


def _granite(settings: Settings) -> Keys:
    return _decoder(settings) | {
        "embedding_scale": float(settings["embedding_multiplier"]),
        "residual_scale": float(settings["residual_multiplier"]),
        "attention.scale": float(settings["attention_multiplier"]),
        "logit_scale": float(settings["logits_scaling"]),
    }


def _gemma3(settings: Settings) -> Keys:
    is_27b = settings["num_hidden_layers"] == 62  # llama.cpp chooses the scale of the attention by the number of layers
    scalar = settings["hidden_size"] // settings["num_attention_heads"] if is_27b else head_dim(settings)
    _require(
        settings,
        hidden_activation="gelu_pytorch_tanh",
        query_pre_attn_scalar=scalar,
        attn_logit_softcapping=None,
        final_logit_softcapping=None,
        use_bidirectional_attention=False,
    )
    return _decoder(settings, scalings=("linear",)) | _window_keys(settings, period=6)


def _gpt2(settings: Settings) -> Keys:
    _require(
        settings,
        activation_function="gelu_new",
        scale_attn_weights=True,
        scale_attn_by_inverse_layer_idx=False,
        add_cross_attention=False,
    )
    return {
        "context_length": settings["n_positions"],
        "embedding_length": settings["n_embd"],
        "feed_forward_length": settings.get("n_inner") or 4 * settings["n_embd"],
        "block_count": settings["n_layer"],
        "attention.head_count": settings["n_head"],
        "attention.layer_norm_epsilon": float(settings["layer_norm_epsilon"]),
    }


_ARCHITECTURES = {
    "gemma3_text": GgufArchitecture("gemma3", _gemma3, norm_offset=1.0),
    "gpt2": GgufArchitecture("gpt2", _gpt2),
    "granite": GgufArchitecture("granite", _granite, rotates_neighbours=True),
    "llama": GgufArchitecture("llama", _llama, rotates_neighbours=True),
    "mistral": GgufArchitecture("llama", _llama, rotates_neighbours=True),
    "olmo2": GgufArchitecture("olmo2", _with_derived_head_dim),
    "olmo3": GgufArchitecture("olmo2", _olmo3),
    "phi3": GgufArchitecture("phi3", _phi3),
    "qwen2": GgufArchitecture("qwen2", _with_derived_head_dim),
    "qwen3": GgufArchitecture("qwen3", _decoder),
    "qwen3_moe": GgufArchitecture("qwen3moe", _qwen3_moe),
    "smollm3": GgufArchitecture("smollm3", _smollm3, rotates_neighbours=True),
}
"""The architectures, by the `model_type` of transformers."""
