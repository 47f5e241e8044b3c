"""Finds the output head among the tensors of a published model."""

from collections.abc import Mapping

from torch import Tensor

_NAMES = (
    "lm_head.weight", "embed_out.weight", "embed_tokens.weight", "wte.weight", "word_embeddings.weight", "embeddings.weight"
)  # fmt: skip
"""How the name of the tensor ends. The first match counts, so the embedding is used only by models without another head."""


def find_head(tensors: Mapping[str, Tensor]) -> Tensor | None:
    """The matrix [V, W] that gives the logits, in its stored dtype; None if no tensor has a known name."""
    for ending in _NAMES:
        if names := [name for name in tensors if name.endswith(ending)]:
            return tensors[min(names, key=len)]
    return None
