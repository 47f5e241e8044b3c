"""Shrinks the settings of our decoder or of a wrapped model, for the check of a recipe (model/training/recipe_trial.py)."""

import re
from collections.abc import Mapping
from typing import Any

_LAYERS = "num_hidden_layers|num_layers|n_layers?"
_NUM_LAYERS = 3
"""With three, streaming uses one of its two buffers again."""
_LIMITS = {
    _LAYERS: _NUM_LAYERS,
    "vocab_size.*|intermediate_size.*|ffn_dim|ffn_hidden_size|n_inner": 512,
    "hidden_size|n_embd|d_model|word_embed_proj_dim": 256,
    "sliding_window|.+_intermediate_size": 64,
    "num_attention_heads|num_heads|n_heads?|linear_num_value_heads": 4,
    "linear_num_key_heads": 2,
    # Each token goes to all experts. Otherwise rounding would change their choice, and so the gradient.
    "num_(local_)?experts|n_routed_experts|num_experts_per_tok|top_k_experts": 4,
    "n_group|topk_group|first_k_dense_replace|num_dense_layers|num_kv_shared_layers|pad_token_id": 1,
}


def shrink_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Fewer and narrower layers of the same kinds. Families name their sizes freely, so the result may be large or invalid."""

    def find(pattern: str) -> dict[str, int]:
        return {name: each for name, each in settings.items() if re.fullmatch(pattern, name) and type(each) is int}

    small = dict(settings)
    for pattern, limit in _LIMITS.items():
        small |= {name: min(size, limit) for name, size in find(pattern).items()}
    for name, size in find("num_(global_)?(key_value|kv)_heads").items():
        for heads, num_heads in find("num_attention_heads|num_heads").items():
            small[name] = small[heads] if size == num_heads else max(1, min(size, small[heads] // 2))
    if (num_layers := max(find(_LAYERS).values(), default=0)) > _NUM_LAYERS:
        kinds = settings.get("layer_types") or []
        kept = 0, next((number for number, kind in enumerate(kinds) if kind != kinds[0]), 1), num_layers - 1
        for name, each in settings.items():
            if isinstance(each, list) and len(each) == num_layers:
                small[name] = [each[number] for number in kept]
        if by_layer := {int(key): each for key, each in (settings.get("per_layer_config") or {}).items()}:
            small["per_layer_config"] = {new: by_layer[old] for new, old in enumerate(kept) if old in by_layer}
    return small
