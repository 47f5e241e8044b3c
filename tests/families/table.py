"""One row for each family: a tiny model with the real architecture, and what its published files have.

A new row gets these checks without further code: the loss, gradient and generation beside `transformers`
(tests/model/architectures), the probabilities in llama.cpp (tests/model/formats), and the whole way from `train` to llama.cpp
(tests/delivery/families.py). It is also listed in docs/guides/models.md.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, Literal

from torch import Tensor

Settings = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class ChatFormat:
    """How a family writes conversations.

    Attributes:
        template: the name of its published template in the package trl, or a model on the Hub; empty for a base model.
        words: how its tokenizer splits text (publishing.py).
        special: its special tokens, with spaces between them. `plain` are its other added tokens.
        ends: the tokens at which generation stops. The first is the tokenizer's `eos_token`.
        begin: the tokenizer's `bos_token`, which it puts before each text.
    """

    template: str
    words: Literal["gpt2", "llama3", "qwen", "qwen3_5", "o200k", "gemma"]
    special: str
    plain: str = ""
    ends: str
    begin: str | None = None


@dataclass(frozen=True, kw_only=True)
class Family:
    """One row.

    Attributes:
        text: the settings of the text part.
        other_parts: the further settings of a model that also has a vision or audio part.
        unused_weights: makes the tensors that the published files have, although `transformers` does not load them.
        has_gguf: whether llm-node writes GGUF files for it.
        can_reason: whether it is also trained on answers with reasoning.
    """

    title: str
    model_type: str
    text: Settings
    other_parts: Settings = field(default_factory=dict)
    chat: ChatFormat
    unused_weights: Callable[[Mapping[str, Tensor]], dict[str, Tensor]] = lambda weights: {}
    has_gguf: bool = True
    can_reason: bool = False

    def settings(self, **text_changes: Any) -> Settings:
        """The arguments of its configuration class."""
        text = deepcopy(self.text | text_changes)  # transformers changes nested settings
        return {"text_config": text, **deepcopy(self.other_parts)} if self.other_parts else text


def _multi_token_prediction(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Qwen3.5 has a further layer, which predicts the token after the next one."""
    last = "model.language_model.layers.1."
    norm = weights["model.language_model.norm.weight"]
    layer = {name.replace(last, "mtp.layers.0."): weight for name, weight in weights.items() if name.startswith(last)}
    return layer | {"mtp.norm.weight": norm, "mtp.fc.weight": norm.new_ones(len(norm), 2 * len(norm))}


def _shared_keys_and_values(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The last layers of a small Gemma 4 use the keys and values of earlier ones, but have their own in the files."""
    return {
        f"model.language_model.layers.{layer + 2}.self_attn.{part}.weight": weights[
            f"model.language_model.layers.{layer}.self_attn.{part}.weight"
        ]
        for layer in (0, 1)
        for part in ("k_proj", "v_proj", "k_norm")
    }


# fmt: off
COMMON = {
    "vocab_size": 320, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 16, "max_position_embeddings": 64,
    "pad_token_id": None, "bos_token_id": 0, "eos_token_id": 0,
}
QWEN3_30B = {
    "model_type": "qwen3_moe", "vocab_size": 151936, "hidden_size": 2048, "num_hidden_layers": 48, "num_attention_heads": 32,
    "num_key_value_heads": 4, "head_dim": 128, "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768,
}
"""The real shape of Qwen3-30B-A3B."""
WINDOWS = {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 8}
SIGLIP = {
    "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 16,
    "patch_size": 4,
}
GEMMA4_TEXT = COMMON | WINDOWS | {
    "global_head_dim": 16, "vocab_size_per_layer_input": 320, "hidden_size_per_layer_input": 8, "final_logit_softcapping": 3.0,
}
_PLAIN_ROPE = {"rope_type": "default", "rope_theta": 100.0}
_YARN = _PLAIN_ROPE | {"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 32}
_LLAMA3_ROPE = {
    "rope_type": "llama3", "rope_theta": 5e5, "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
_GRANITE = {"embedding_multiplier": 0.25, "residual_multiplier": 0.5, "attention_multiplier": 0.2, "logits_scaling": 0.5}
_QWEN3_5 = COMMON | {
    "layer_types": ["linear_attention", "full_attention"], "linear_key_head_dim": 16, "linear_value_head_dim": 16,
    "linear_num_key_heads": 2, "linear_num_value_heads": 4,
    "rope_parameters": _PLAIN_ROPE | {"partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1], "mrope_interleaved": True},
}
_QWEN_VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 64}
_GEMMA4 = GEMMA4_TEXT | {"global_head_dim": 32, "final_logit_softcapping": 30.0, "pad_token_id": 0}
_GEMMA4_PART = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_GEMMA4_VISION = _GEMMA4_PART | {"intermediate_size": 16, "num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16}

_BASE_MODEL = ChatFormat(template="", words="gpt2", special="<|endoftext|>", ends="<|endoftext|>")
_GRANITE_CHAT = ChatFormat(
    template="ibm-granite/granite-3.1-1b-a400m-instruct", words="gpt2",
    special="<|end_of_text|> <|start_of_role|> <|end_of_role|> <|tool_call|>", ends="<|end_of_text|>",
)


def _qwen_chat(template: str, words: Literal["qwen", "qwen3_5"]) -> ChatFormat:
    return ChatFormat(
        template=template, words=words, special="<|endoftext|> <|im_start|> <|im_end|>",
        plain="<tool_call> </tool_call> <think> </think>", ends="<|im_end|> <|endoftext|>",
    )


def _gemma4_chat(template: str) -> ChatFormat:
    return ChatFormat(
        template=template, words="gemma",
        special="<pad> <eos> <bos> <|turn> <turn|> <|channel> <channel|> <|think|> <|tool_response>",
        ends="<eos> <turn|> <|tool_response>", begin="<bos>",
    )


FAMILIES = {
    "llama": Family(
        title="Llama 3", model_type="llama", text=COMMON | {"rope_parameters": _LLAMA3_ROPE},
        chat=ChatFormat(
            template="llama3_2", words="llama3",
            special="<|end_of_text|> <|begin_of_text|> <|start_header_id|> <|end_header_id|> <|eom_id|> <|eot_id|>",
            ends="<|eot_id|> <|end_of_text|> <|eom_id|>", begin="<|begin_of_text|>",
        ),
    ),
    "qwen3": Family(title="Qwen3", model_type="qwen3", text=COMMON, chat=_qwen_chat("qwen3", "qwen")),
    "qwen3_moe": Family(
        title="Qwen3 with experts", model_type="qwen3_moe", text=COMMON | _EXPERTS | {"norm_topk_prob": True},
        chat=_qwen_chat("qwen3_thinking_2507", "qwen"),
    ),
    "qwen3_5": Family(
        title="Qwen3.5", model_type="qwen3_5", text=_QWEN3_5, other_parts={"vision_config": _QWEN_VISION},
        chat=_qwen_chat("qwen3_5_think", "qwen3_5"), unused_weights=_multi_token_prediction, can_reason=True,
    ),
    "qwen3_5_moe": Family(
        title="Qwen3.5 and 3.6 with experts", model_type="qwen3_5_moe",
        text=_QWEN3_5 | _EXPERTS | {"shared_expert_intermediate_size": 64}, other_parts={"vision_config": _QWEN_VISION},
        chat=_qwen_chat("qwen3_6", "qwen3_5"), unused_weights=_multi_token_prediction,
    ),
    "qwen3_vl": Family(
        title="Qwen3-VL", model_type="qwen3_vl", text=COMMON | {"rope_parameters": _PLAIN_ROPE | {"mrope_section": [4, 2, 2]}},
        other_parts={"vision_config": _QWEN_VISION | {"deepstack_visual_indexes": [0]}}, chat=_qwen_chat("qwen3_vl", "qwen"),
    ),
    "gemma3": Family(
        title="Gemma 3", model_type="gemma3",
        text=COMMON | {
            "num_hidden_layers": 6, "query_pre_attn_scalar": 16, "sliding_window": 8,
            "rope_parameters": {
                "sliding_attention": _PLAIN_ROPE | {"rope_theta": 1e4},
                "full_attention": {"rope_type": "linear", "rope_theta": 1e6, "factor": 8.0},
            },
        },
        other_parts={"vision_config": SIGLIP, "mm_tokens_per_image": 4},
        chat=ChatFormat(
            template="gemma3", words="gemma", special="<pad> <eos> <bos> <start_of_turn> <end_of_turn>",
            ends="<eos> <end_of_turn>", begin="<bos>",
        ),
    ),
    "gemma4": Family(
        title="Gemma 4, dense", model_type="gemma4",
        text=_GEMMA4 | {
            "num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2, "num_kv_shared_layers": 2,
            "use_double_wide_mlp": True,
        },
        other_parts={
            "vision_config": _GEMMA4_VISION,
            "audio_config": _GEMMA4_PART | {"output_proj_dims": 16, "subsampling_conv_channels": [8, 4]},
        },
        chat=_gemma4_chat("gemma4_v5"), unused_weights=_shared_keys_and_values, can_reason=True,
    ),
    "gemma4_moe": Family(
        title="Gemma 4 with experts", model_type="gemma4",
        text=_GEMMA4 | {
            "hidden_size_per_layer_input": 0, "attention_k_eq_v": True, "num_global_key_value_heads": 1,
            "enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 32,
        },
        other_parts={"vision_config": _GEMMA4_VISION}, chat=_gemma4_chat("gemma4_v10"),
    ),
    "gemma4_unified": Family(
        title="Gemma 4 12B", model_type="gemma4_unified",
        text=COMMON | WINDOWS | {
            "global_head_dim": 32, "final_logit_softcapping": 30.0, "pad_token_id": 0, "attention_k_eq_v": True,
            "num_global_key_value_heads": 1,
        },
        other_parts={
            "vision_config": {"patch_size": 2, "mm_embed_dim": 16, "mm_posemb_size": 16, "output_proj_dims": 16},
            "audio_config": {"audio_embed_dim": 16},
        },
        chat=_gemma4_chat("gemma4_v10"),
    ),
    "gpt_oss": Family(
        title="gpt-oss", model_type="gpt_oss", text=COMMON | WINDOWS | {"num_local_experts": 4, "num_experts_per_tok": 2},
        chat=ChatFormat(
            template="gptoss", words="o200k",
            special="<|endoftext|> <|return|> <|constrain|> <|channel|> <|start|> <|end|> <|message|> <|call|>",
            ends="<|return|> <|endoftext|> <|call|>",
        ),
        can_reason=True,
    ),
    "granitemoe": Family(
        title="Granite with experts", model_type="granitemoe",
        text=COMMON | _GRANITE | {"num_local_experts": 4, "num_experts_per_tok": 2, "tie_word_embeddings": True},
        chat=_GRANITE_CHAT,
    ),
    "granite": Family(title="Granite 3", model_type="granite", text=COMMON | _GRANITE, chat=_GRANITE_CHAT),
    "lfm2": Family(
        title="LFM2.5", model_type="lfm2", text=COMMON | {"layer_types": ["conv", "full_attention"], "block_multiple_of": 32},
        chat=ChatFormat(
            template="lfm2_2_5", words="llama3", special="<|pad|> <|startoftext|> <|endoftext|> <|im_start|> <|im_end|>",
            ends="<|im_end|>", begin="<|startoftext|>",
        ),
    ),
    "olmo3": Family(
        title="OLMo 3 Think", model_type="olmo3",
        text=COMMON | {
            "num_hidden_layers": 4, "sliding_window": 8,
            "rope_parameters": {"sliding_attention": _PLAIN_ROPE, "full_attention": _YARN},
        },
        chat=ChatFormat(
            template="olmo3_think", words="llama3", special="<|endoftext|> <|im_start|> <|im_end|>", ends="<|endoftext|> <|im_end|>"
        ),
    ),
    "olmo2": Family(title="OLMo 2, base", model_type="olmo2", text=COMMON, chat=_BASE_MODEL),
    "phi3": Family(
        title="Phi-4", model_type="phi3", text=COMMON | {"rope_parameters": _PLAIN_ROPE | {"partial_rotary_factor": 0.5}},
        chat=ChatFormat(
            template="phi4", words="llama3", special="<|endoftext|> <|im_start|> <|im_end|> <|im_sep|>",
            ends="<|im_end|> <|endoftext|>",
        ),
    ),
    "smollm3": Family(title="SmolLM3, base", model_type="smollm3", text=COMMON | {"num_hidden_layers": 4}, chat=_BASE_MODEL),
    "phi": Family(title="Phi-2", model_type="phi", text=COMMON, chat=_BASE_MODEL, has_gguf=False),  # its head has a bias
    "gpt2": Family(
        title="GPT-2", model_type="gpt2", chat=_BASE_MODEL,
        text={"vocab_size": 320, "n_embd": 64, "n_layer": 2, "n_head": 4, "max_position_embeddings": 64, "eos_token_id": 0},
    ),
}
# fmt: on
