"""Reads the output head from the folder of a published model, without loading the model."""

from pathlib import Path

from safetensors import safe_open
from torch import Tensor

_NAMES = (
    "lm_head.weight", "embed_out.weight", "embed_tokens.weight", "wte.weight", "word_embeddings.weight", "embeddings.weight"
)  # fmt: skip
"""How the name of the tensor ends. The first match counts, so the embedding is used only by models without another head."""


def read_head(folder: Path) -> Tensor | None:
    """The matrix [V, W] that gives the logits, in its stored dtype; None if no tensor has a known name."""
    for ending in _NAMES:
        for path in sorted(folder.glob("model*.safetensors")):
            with safe_open(path, framework="pt") as file:
                if names := [name for name in file.keys() if name.endswith(ending)]:  # noqa: SIM118
                    head: Tensor = file.get_tensor(min(names, key=len))
                    return head
    return None
