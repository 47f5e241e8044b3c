"""Named presets of models with one million to eight billion parameters, and how much memory a training step needs."""

from __future__ import annotations

from typing import Any

from protocol.manifest import ModelSpec

CHUNK_POSITIONS = 256
"""The loss is computed in chunks of this many positions, which saves memory."""
ATTENTION_BLOCK, MAX_BLOCKED_TOKENS = 128, 1024
"""Processors compute attention in blocks of this many queries, if sequences have at most MAX_BLOCKED_TOKENS. For longer
ones, the attention weights would need too much memory."""


def activation_bytes(spec: ModelSpec, num_tokens: int, *, value_bytes: int = 4, recomputed: bool = False) -> int:
    """Estimate the bytes kept for the backward pass of one step over `num_tokens` tokens, without attention weights and logits.

    Per token and layer: queries, keys, values, the attention's output, four arrays as wide as the feed-forward layer, and the
    outputs of two norms. Each norm also keeps its input before and after scaling, always in fp32.

    Args:
        value_bytes: 4 if matrix products are computed in fp32, 2 in bfloat16.
        recomputed: whether the layers are computed again in the backward pass. Then only their inputs are kept, and
            all activations of one layer at a time.
    """
    width, heads_width = spec.hidden_size, (spec.num_heads + spec.num_kv_heads) * spec.head_dim
    normed_width = 2 * width + (heads_width if spec.family == "qwen3" else 0)
    layer = value_bytes * (2 * heads_width + 4 * spec.intermediate_size + 2 * width) + 8 * normed_width
    layers = layer + spec.num_layers * 4 * width if recomputed else spec.num_layers * layer
    return num_tokens * (layers + 12 * width)


def attention_bytes(spec: ModelSpec, sequence_tokens: int, device_type: str, *, value_bytes: int = 4) -> int:
    """Bytes of attention weights that one layer keeps for the backward pass of one sequence."""
    if device_type == "cpu" and sequence_tokens <= MAX_BLOCKED_TOKENS:
        mean_keys = (sequence_tokens + min(sequence_tokens, ATTENTION_BLOCK)) // 2
        return value_bytes * spec.num_heads * sequence_tokens * mean_keys
    return 4 * spec.num_heads * sequence_tokens**2 if device_type == "mps" else 0


def _preset(shape: tuple[int, int, int, int, int, int], context: int, **more: Any) -> ModelSpec:
    vocab, hidden, intermediate, layers, heads, kv_heads = shape
    return ModelSpec(
        family="qwen3",
        vocab_size=vocab,
        hidden_size=hidden,
        intermediate_size=intermediate,
        num_layers=layers,
        num_heads=heads,
        num_kv_heads=kv_heads,
        max_sequence_tokens=context,
        **more,
    )


PRESETS: dict[str, ModelSpec] = {
    "1m": _preset((1024, 128, 384, 4, 4, 2), 256),
    "3m": _preset((2048, 192, 512, 6, 6, 2), 512),
    "10m": _preset((4096, 384, 896, 6, 6, 2), 1024),
    "25m": _preset((8192, 512, 1152, 8, 8, 4), 1024),
    "50m": _preset((16384, 640, 1920, 8, 10, 5), 2048),
    "100m": _preset((32000, 768, 2048, 12, 12, 4), 2048),
    "300m": _preset((32000, 1024, 2816, 24, 16, 4), 2048),
    "1b": _preset((32000, 2048, 5632, 22, 32, 4), 2048, tie_embeddings=False),
    "3b": _preset((128256, 3072, 8192, 28, 24, 8), 8192, rope_theta=500_000.0),
    "8b": _preset((128256, 4096, 14336, 32, 32, 8), 8192, rope_theta=500_000.0, tie_embeddings=False),
}
"""Shapes by name. All are qwen3, because its norms for queries and keys make models learn faster (docs/decisions.md).
The numbers are: vocabulary, width, feed-forward width, layers, heads, key/value heads; then the context in tokens."""
