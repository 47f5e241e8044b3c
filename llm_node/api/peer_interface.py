"""Loads node/learners/script/shared_memory.py by its path, because the name `node` may belong to the user."""

import importlib.util
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

__all__ = ["shared_memory"]


def _load() -> ModuleType:
    package = Path(__file__).parents[1]
    name = "node/learners/script/shared_memory.py"
    in_wheel = package / "_program" / name  # see llm_node/__main__.py
    path = in_wheel if in_wheel.is_file() else package.parent / name
    spec = importlib.util.spec_from_file_location(f"{__name__}.shared_memory", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    from node.learners.script import shared_memory
else:
    shared_memory = _load()
