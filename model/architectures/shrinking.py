"""Shrinks the settings of our decoder or of a wrapped model, for the check of a recipe (model/training/recipe_trial.py)."""

import re
from collections.abc import Mapping
from typing import Any

_LAYERS = "num_hidden_layers|num_layers|n_layers?"
_EXPERTS = "(moe_)?num_(local_)?experts|n_routed_experts"
_NUM_LAYERS = 4
"""One may stay on the GPU. With three more, streaming uses one of its two buffers again."""
_LIMITS = {
    _LAYERS: _NUM_LAYERS,
    "vocab_size.*|intermediate_size.*|ffn_dim|ffn_hidden_size|n_inner": 512,
    "hidden_size|n_embd|d_model|word_embed_proj_dim": 256,
    "sliding_window|.+_intermediate_size": 64,
    "(mamba_)?chunk_size|(ssm_)?state_size|mamba_d_state": 16,
    "num_attention_heads|num_heads|n_heads?|linear_num_value_heads": 4,
    "linear_num_key_heads": 2,
    _EXPERTS: 4,
    "n_group|topk_group|first_k_dense_replace|num_dense_layers|num_kv_shared_layers|pad_token_id": 1,
}


def shrink_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Fewer and narrower layers of the same kinds. Families name their sizes freely, so the result may be large or invalid."""

    def find(pattern: str) -> dict[str, int]:
        return {name: value for name, value in settings.items() if re.fullmatch(pattern, name) and type(value) is int}

    small = dict(settings)
    for pattern, limit in _LIMITS.items():
        small |= {name: min(size, limit) for name, size in find(pattern).items()}
    for experts in find(_EXPERTS):  # each token goes to all experts, or else rounding would change their choice
        small |= dict.fromkeys(find("num_experts_per_tok(en)?|top_k_experts|moe_(top)?k"), small[experts])
    for name, size in find("num_(global_)?(key_value|kv)_heads").items():
        for heads, num_heads in find("num_attention_heads|num_heads").items():
            small[name] = small[heads] if size == num_heads else max(1, min(size, small[heads] // 2))
    if (num_layers := max(find(_LAYERS).values(), default=0)) > _NUM_LAYERS:
        kinds = settings.get("layer_types") or []
        of_second_kind = next((number for number, kind in enumerate(kinds) if kind != kinds[0]), 1)
        kept = 0, of_second_kind, num_layers - 2, num_layers - 1
        for name, value in settings.items():
            if isinstance(value, list) and len(value) == num_layers:
                small[name] = [value[number] for number in kept]
        if by_layer := {int(key): value for key, value in (settings.get("per_layer_config") or {}).items()}:
            small["per_layer_config"] = {str(new): by_layer[old] for new, old in enumerate(kept) if old in by_layer}
    return small
