"""Removes the settings with which `transformers` would load a stranger's code, or files outside a model's folder."""

import re
from typing import Any

_MAX_DEPTH = 32
_CODE_KEYS = (
    "auto_map", "custom_pipelines", "custom_generate", "trust_remote_code", "use_kernels", "kernel_config",
    "transformers_weights", "quantization_config", "attribute_map",
)  # fmt: skip
"""With these, `transformers` loads code, or weights from another file. The last one can give any setting another name."""
_TORCH_IMPLEMENTATIONS = None, "eager", "sdpa", "grouped_mm", "batched_mm"
"""Other ways to compute attention or experts may be fetched from the Hub, even `flash_attention_2`."""
_PATH_KEY = re.compile(r"(^|_)(files?|path|dir|url|repo|repo_id|model_id)$|^(vocab|merges|architecture|backbone)$")
"""If the value of such a key has a slash, it names a file outside the folder or a repository on the Hub."""
_ORIGIN_KEYS = "_name_or_path", "name_or_path"
"""Where the model was loaded from before it was saved. Nothing is loaded from there."""


def without_code(document: dict[str, Any], *, is_private: bool = False) -> dict[str, Any]:
    """A copy of JSON settings without those that name code, kernels on the Hub or outside files, at every depth.

    What is nested more than 32 levels deep becomes None.

    Args:
        is_private: also remove the paths that `transformers` has noted when it saved the model.
    """

    def clean(value: Any, depth: int) -> Any:
        if depth > _MAX_DEPTH:
            return None
        if isinstance(value, list | tuple):
            return type(value)(clean(item, depth + 1) for item in value)
        if not isinstance(value, dict):
            return value
        items = ((key, clean(item, depth + 1)) for key, item in value.items())
        return {key: item for key, item in items if not _is_unsafe(str(key), item, is_private=is_private)}

    return dict(clean(document, 0))


def _is_unsafe(key: str, value: object, *, is_private: bool) -> bool:
    if "implementation" in key:
        return value not in _TORCH_IMPLEMENTATIONS
    may_be_path = is_private if key in _ORIGIN_KEYS else bool(_PATH_KEY.search(key))
    return key in _CODE_KEYS or (may_be_path and any(slash in str(value) for slash in "/\\"))
