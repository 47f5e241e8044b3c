"""Estimates how much memory the activations of a training step need.

The block sizes that determine it are defined here, so that this module needs no torch.
"""

from protocol.run.manifest import ModelSpec

_CPU_CHUNK_POSITIONS = 256
_GPU_CHUNK_LOGITS = 1 << 27
ATTENTION_BLOCK = 128
"""CPUs compute attention in blocks of this many queries."""
MAX_BLOCKED_TOKENS = 1024
"""Longer sequences are not computed in blocks, because the attention weights would need too much memory."""
TILE_TOKENS = 2048
"""The most tokens in a tile of the feed-forward layer. Each tile converts the weights again, so smaller ones are slower."""


def chunk_positions(vocab_size: int, *, is_cpu: bool, is_training: bool = True) -> int:
    """The loss is computed in chunks of this many positions, which saves memory. A GPU needs large ones to be busy.
    Those of inference are smaller, because it may share the GPU with training."""
    num_logits = _GPU_CHUNK_LOGITS if is_training else _GPU_CHUNK_LOGITS // 4
    return _CPU_CHUNK_POSITIONS if is_cpu else max(1, num_logits // vocab_size // 256) * 256


def layer_activation_bytes(spec: ModelSpec, *, is_cpu: bool, value_bytes: int = 4, int8: bool = False) -> int:
    """The bytes per token that one layer keeps for the backward pass, without attention weights.

    These are queries, keys, values, the attention's output, two arrays as wide as the feed-forward layer, and the inputs
    of the linear layers. Each norm also keeps its input in fp32, and on a CPU the scaled input too.

    Args:
        value_bytes: 4 if matmuls are computed in fp32, else 2.
        int8: whether the linear layers keep their inputs in 8 bits.
    """
    width = spec.hidden_size
    query_width = spec.num_heads * spec.head_dim
    heads_width = query_width + spec.num_kv_heads * spec.head_dim
    normed_width = 2 * width + (heads_width if spec.family == "qwen3" else 0)
    inputs_width = 2 * width + spec.intermediate_size
    inputs = inputs_width + query_width if int8 else value_bytes * inputs_width
    return value_bytes * (2 * heads_width + 2 * spec.intermediate_size) + inputs + (8 if is_cpu else 4) * normed_width


def attention_bytes(
    spec: ModelSpec, sequence_tokens: int, *, is_cpu: bool, is_fused: bool, value_bytes: int = 4
) -> int:
    """Bytes of attention weights that one layer keeps for the backward pass of one sequence.

    Args:
        is_fused: whether torch has a fused attention kernel for the device.
    """
    if is_cpu and sequence_tokens <= MAX_BLOCKED_TOKENS:
        mean_keys = (sequence_tokens + min(sequence_tokens, ATTENTION_BLOCK)) // 2
        return value_bytes * spec.num_heads * sequence_tokens * mean_keys
    return 0 if is_fused else 4 * spec.num_heads * sequence_tokens**2


def tree_layer_bytes(spec: ModelSpec, sequence_tokens: int, *, value_bytes: int) -> int:
    """What one layer keeps per sequence, if a CPU merges conversations (model/data/planning.py).

    Shorter sequences than a block then share blocks, and a long one may become short enough for blocks.
    """
    num_tokens = min(sequence_tokens, MAX_BLOCKED_TOKENS)
    weights = value_bytes * spec.num_heads * (num_tokens // 2 + ATTENTION_BLOCK)
    return num_tokens * (weights + layer_activation_bytes(spec, is_cpu=True, value_bytes=value_bytes))


def mask_bytes(sequence_tokens: int, *, value_bytes: int) -> int:
    """Bytes of the attention mask of one sequence, which all layers share (model/architectures/layers/attention_mask.py)."""
    return value_bytes * sequence_tokens**2


def repeated_key_bytes(spec: ModelSpec, *, value_bytes: int) -> int:
    """The further bytes per token that one layer keeps if keys and values are repeated for each query head."""
    return 2 * value_bytes * (spec.num_heads - spec.num_kv_heads) * spec.head_dim
