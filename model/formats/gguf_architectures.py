"""The kinds of model that gguf_export.py can write, and their settings as the keys of a GGUF file.

A kind is listed only if a row of tests/families/table.py shows that llama.cpp computes the same probabilities as
`transformers`. gguf_layout.py says how its tensors differ. llama.cpp has fixed values for many settings and would
ignore others without a warning. So each kind names the values that it needs, and a model with other values is refused.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from model.architectures.layers.rotary import scale_frequencies
from model.formats import gguf_layout
from model.formats.gguf_layout import Settings, TensorLayout, head_dim
from model.formats.huggingface import LLAMA3_ROPE
from protocol.errors import NoGgufError, one_line

Keys = dict[str, int | float | str | list[int] | list[bool]]
"""Keys without the architecture's prefix. llama.cpp checks their types, so 1 and 1.0 differ."""


@dataclass(frozen=True, slots=True)
class GgufArchitecture:
    """One kind of model.

    Attributes:
        name: llama.cpp's name for it.
        keys: makes its keys from the settings, or raises NoGgufError.
        layouts: gets the settings, and the name and shape of a weight. It returns the tensors that are made from that.
    """

    name: str
    keys: Callable[[Settings], Keys]
    layouts: Callable[[Settings, str, torch.Size], list[TensorLayout]] = gguf_layout.plain_layouts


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
        if not (all(map(_is_storable, value if isinstance(value, list) else [value])) or key == "rope.scaling.type"):
            raise _unsupported(f"{key} = {str(value)[:40]}")
    return keys


def _is_storable(value: object) -> bool:
    if isinstance(value, float):
        return abs(value) <= torch.finfo(torch.float32).max
    return isinstance(value, int) and 0 <= value < 2**31


def rope_tensors(settings: Settings) -> dict[str, Tensor]:
    """For Llama 3.1's long context and for Gemma 4, the number by which each rotary angle is divided, [head_dim / 2]."""
    rope = _rope(settings)
    if rope.get("rope_type") == "proportional":  # a huge divisor leaves a pair of values unrotated
        width = head_dim(_full_attention(settings))
        is_rotated = torch.arange(width // 2) < int(width * rope.get("partial_rotary_factor", 1.0) // 2)
        return {"rope_freqs.weight": torch.where(is_rotated, 1.0, 1e30)}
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


def _full_attention(settings: Settings) -> Settings:
    """The settings of the layers without a window, which have other heads in Gemma 4."""
    changes = {int(number): changed for number, changed in (settings.get("per_layer_config") or {}).items()}
    kinds = settings["layer_types"]
    full = changes.get(kinds.index("full_attention"), {})
    if any(changes.get(number, {}) != (full if kind == "full_attention" else {}) for number, kind in enumerate(kinds)):
        raise _unsupported("per_layer_config")
    return {**settings, **full}


def _rope_keys(settings: Settings, scalings: tuple[str, ...]) -> Keys:
    rope = _rope(settings)
    kind = rope.get("rope_type")
    if kind not in ("default", *scalings):
        raise _unsupported(f"rope_type = {kind}")
    if not settings["model_type"].startswith(("phi3", "qwen3_5", "gemma4")):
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
    return {"attention.sliding_window": settings["sliding_window"]}


def _window_rope_keys(settings: Settings) -> Keys:
    """For the kinds whose layers with a window have a rotary embedding of their own."""
    rope = _rope(settings, "sliding_attention")
    _require(rope, rope_type="default", partial_rotary_factor=1.0)
    return {"rope.freq_base_swa": float(rope["rope_theta"])}


def _olmo3(settings: Settings) -> Keys:
    _require(_rope(settings, "sliding_attention"), rope_theta=_rope(settings).get("rope_theta"))
    keys = _with_derived_head_dim(settings, scalings=("yarn",))
    return keys | _window_keys(settings, period=4) | _window_rope_keys(settings)


def _expert_keys(settings: Settings, *, width: int) -> Keys:
    return {
        "expert_count": settings.get("num_local_experts") or settings["num_experts"],
        "expert_used_count": settings.get("num_experts_per_tok") or settings["top_k_experts"],
        "expert_feed_forward_length": width,
    }


def _qwen3_moe(settings: Settings) -> Keys:
    _require(settings, norm_topk_prob=True, decoder_sparse_step=1, mlp_only_layers=[])
    return _decoder(settings) | _expert_keys(settings, width=settings["moe_intermediate_size"])


def _qwen3_5(settings: Settings) -> Keys:
    period = 1 + settings["layer_types"].index("full_attention")
    numbers = range(1, settings["num_hidden_layers"] + 1)
    _require(
        settings,
        layer_types=["linear_attention" if number % period else "full_attention" for number in numbers],
        linear_value_head_dim=settings["linear_key_head_dim"],
    )
    num_pairs = int(head_dim(settings) * _rope(settings)["partial_rotary_factor"]) // 2
    return _decoder(settings) | {
        "full_attention_interval": period,
        # Each third rotary pair encodes a token's time, height or width. For text, all three are its position.
        "rope.dimension_sections": [*(len(range(first, num_pairs, 3)) for first in range(3)), 0],
        "rope.mrope_interleaved": True,
        "ssm.conv_kernel": settings["linear_conv_kernel_dim"],
        "ssm.state_size": settings["linear_key_head_dim"],
        "ssm.group_count": settings["linear_num_key_heads"],
        "ssm.time_step_rank": settings["linear_num_value_heads"],
        "ssm.inner_size": settings["linear_value_head_dim"] * settings["linear_num_value_heads"],
    }


def _qwen3_5_moe(settings: Settings) -> Keys:
    shared_width = settings["shared_expert_intermediate_size"]
    return (
        _qwen3_5({**settings, "intermediate_size": shared_width})
        | _expert_keys(settings, width=settings["moe_intermediate_size"])
        | {"expert_shared_feed_forward_length": shared_width}
    )


def _gpt_oss(settings: Settings) -> Keys:
    """llama.cpp always rounds the two limits of YaRN's ramp, also in the published files of gpt-oss."""
    _require(settings, swiglu_limit=7.0, swiglu_alpha=1.702, attention_bias=True, tie_word_embeddings=False)
    rope = {**_rope(settings), "truncate": True}
    keys = _decoder({**settings, "attention_bias": False, "rope_parameters": rope}, scalings=("yarn",))
    return keys | _window_keys(settings, period=2) | _expert_keys(settings, width=settings["intermediate_size"])


def _lfm2(settings: Settings) -> Keys:
    _require(settings, conv_bias=False)
    width = settings["intermediate_size"]
    if settings["block_auto_adjust_ff_dim"]:
        width = 2 * width // 3
        if (factor := settings["block_ffn_dim_multiplier"]) is not None:
            width = math.ceil(int(factor * width) / settings["block_multiple_of"]) * settings["block_multiple_of"]
    num_heads = [settings["num_key_value_heads"] * (kind == "full_attention") for kind in settings["layer_types"]]
    keys = _with_derived_head_dim({**settings, "intermediate_size": width, "rms_norm_eps": settings["norm_eps"]})
    return keys | {"attention.head_count_kv": num_heads, "shortconv.l_cache": settings["conv_L_cache"]}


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


def _granite_moe(settings: Settings) -> Keys:
    return _granite(settings) | _expert_keys(settings, width=settings["intermediate_size"])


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
    return _decoder(settings, scalings=("linear",)) | _window_keys(settings, period=6) | _window_rope_keys(settings)


def _gemma4(settings: Settings) -> Keys:
    _require(settings, hidden_activation="gelu_pytorch_tanh")
    _require(_rope(settings), rope_type="proportional", factor=1.0)
    if settings.get("use_bidirectional_attention") == "all":
        raise _unsupported("use_bidirectional_attention")
    if settings["hidden_size_per_layer_input"]:
        _require(settings, vocab_size_per_layer_input=settings["vocab_size"])
    full = _full_attention(settings)
    has_window = [kind == "sliding_attention" for kind in settings["layer_types"]]
    first_shared = len(has_window) - settings["num_kv_shared_layers"]
    is_wide = [
        bool(settings["use_double_wide_mlp"]) and 0 < first_shared <= number for number in range(len(has_window))
    ]
    experts = _expert_keys(settings, width=settings["moe_intermediate_size"]) if settings["enable_moe_block"] else {}
    return {
        **_decoder(full, scalings=("proportional",)),
        **_window_rope_keys(settings),
        **experts,
        "feed_forward_length": [settings["intermediate_size"] * (1 + wide) for wide in is_wide],
        "embedding_length_per_layer_input": settings["hidden_size_per_layer_input"] or 0,
        "final_logit_softcapping": float(settings["final_logit_softcapping"] or 0),
        "attention.head_count_kv": [(settings if window else full)["num_key_value_heads"] for window in has_window],
        "attention.key_length_swa": head_dim(settings),
        "attention.value_length_swa": head_dim(settings),
        "attention.shared_kv_layers": settings["num_kv_shared_layers"],
        "attention.sliding_window": settings["sliding_window"],
        "attention.sliding_window_pattern": has_window,
        "rope.dimension_count": head_dim(full),
        "rope.dimension_count_swa": head_dim(settings),
    }


def _gemma4_unified(settings: Settings) -> Keys:
    return _gemma4({**settings, "hidden_size_per_layer_input": 0, "enable_moe_block": False})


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
    "gemma3_text": GgufArchitecture("gemma3", _gemma3, gguf_layout.gemma3_layouts),
    "gemma4_text": GgufArchitecture("gemma4", _gemma4, gguf_layout.gemma4_layouts),
    "gemma4_unified_text": GgufArchitecture("gemma4", _gemma4_unified, gguf_layout.gemma4_layouts),
    "gpt2": GgufArchitecture("gpt2", _gpt2),
    "gpt_oss": GgufArchitecture("gpt-oss", _gpt_oss, gguf_layout.gpt_oss_layouts),
    "granite": GgufArchitecture("granite", _granite, gguf_layout.llama_layouts),
    "granitemoe": GgufArchitecture("granitemoe", _granite_moe, gguf_layout.llama_layouts),
    "lfm2": GgufArchitecture("lfm2", _lfm2),
    "llama": GgufArchitecture("llama", _llama, gguf_layout.llama_layouts),
    "mistral": GgufArchitecture("llama", _llama, gguf_layout.llama_layouts),
    "olmo2": GgufArchitecture("olmo2", _with_derived_head_dim),
    "olmo3": GgufArchitecture("olmo2", _olmo3),
    "phi3": GgufArchitecture("phi3", _phi3),
    "qwen2": GgufArchitecture("qwen2", _with_derived_head_dim),
    "qwen3": GgufArchitecture("qwen3", _decoder),
    "qwen3_5_moe_text": GgufArchitecture("qwen35moe", _qwen3_5_moe, gguf_layout.qwen3_5_layouts),
    "qwen3_5_text": GgufArchitecture("qwen35", _qwen3_5, gguf_layout.qwen3_5_layouts),
    "qwen3_moe": GgufArchitecture("qwen3moe", _qwen3_moe),
    "qwen3_vl_text": GgufArchitecture("qwen3", _decoder),  # without images, it computes the same
    "smollm3": GgufArchitecture("smollm3", _smollm3, gguf_layout.llama_layouts),
}
"""The architectures, by the `model_type` of transformers."""
