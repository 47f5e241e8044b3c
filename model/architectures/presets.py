"""Named presets of models with one million to eight billion parameters."""

from typing import Any

from protocol.run.manifest import ModelSpec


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
    "1m": _preset((1024, 128, 384, 4, 4, 2), 256, tie_embeddings=False),
    "3m": _preset((2048, 192, 512, 6, 6, 2), 512, tie_embeddings=False),
    "10m": _preset((4096, 384, 896, 6, 6, 2), 1024),
    "25m": _preset((8192, 512, 1152, 8, 8, 4), 1024),
    "50m": _preset((16384, 640, 1920, 8, 10, 5), 2048),
    "100m": _preset((32000, 768, 2048, 12, 12, 4), 2048),
    "300m": _preset((32000, 1024, 2816, 24, 16, 4), 2048),
    "1b": _preset((32000, 2048, 5632, 22, 32, 4), 2048, tie_embeddings=False),
    "3b": _preset((128256, 3072, 8192, 28, 24, 8), 8192, rope_theta=500_000.0),
    "8b": _preset((128256, 4096, 14336, 32, 32, 8), 8192, rope_theta=500_000.0, tie_embeddings=False),
}
"""Shapes by name. All are qwen3, because its norms for queries and keys make models learn faster:
after 600 steps, `1m` has a loss of 3.12 instead of 3.30.
The numbers are: vocabulary, width, feed-forward width, layers, heads, key/value heads; then the context in tokens.
An untied head saves tokens, and costs traffic and memory; docs/contributors/decisions.md says which presets have one, and why."""
