"""Estimates how much memory the activations of a training step need.

The block sizes that determine it are defined here, so that this module needs no torch.
"""

from __future__ import annotations

from protocol.manifest import ModelSpec

CHUNK_POSITIONS = 256
"""The loss is computed in chunks of this many positions, which saves memory."""
ATTENTION_BLOCK = 128
"""CPUs compute attention in blocks of this many queries."""
MAX_BLOCKED_TOKENS = 1024
"""Longer sequences are not computed in blocks, because the attention weights would need too much memory."""


def activation_bytes(spec: ModelSpec, num_tokens: int, *, value_bytes: int = 4, checkpointing: bool = False) -> int:
    """Estimate the bytes kept for the backward pass of one step over `num_tokens` tokens, without attention weights and logits.

    Per token and layer: queries, keys, values, the attention's output, four arrays as wide as the feed-forward layer, and the
    outputs of two norms. Each norm also keeps its input before and after scaling, always in fp32.

    Args:
        value_bytes: 4 if matrix products are computed in fp32, 2 in bfloat16.
        checkpointing: whether activation checkpointing is on. Then only the inputs of the layers are kept, and
            all activations of one layer at a time.
    """
    width = spec.hidden_size
    heads_width = (spec.num_heads + spec.num_kv_heads) * spec.head_dim
    normed_width = 2 * width + (heads_width if spec.family == "qwen3" else 0)
    layer = value_bytes * (2 * heads_width + 4 * spec.intermediate_size + 2 * width) + 8 * normed_width
    layers = layer + spec.num_layers * 4 * width if checkpointing else spec.num_layers * layer
    return num_tokens * (layers + 12 * width)


def attention_bytes(spec: ModelSpec, sequence_tokens: int, device_type: str, *, value_bytes: int = 4) -> int:
    """Bytes of attention weights that one layer keeps for the backward pass of one sequence."""
    if device_type == "cpu" and sequence_tokens <= MAX_BLOCKED_TOKENS:
        mean_keys = (sequence_tokens + min(sequence_tokens, ATTENTION_BLOCK)) // 2
        return value_bytes * spec.num_heads * sequence_tokens * mean_keys
    return 4 * spec.num_heads * sequence_tokens**2 if device_type == "mps" else 0
