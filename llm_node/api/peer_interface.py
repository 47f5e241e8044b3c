"""Loads two modules of the program by their paths, because the names `node` and `protocol` may belong to the user."""

import importlib.util
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

__all__ = ["private_folders", "shared_memory"]


def _load(name: str) -> ModuleType:
    package = Path(__file__).parents[1]
    in_wheel = package / "_program" / name  # see llm_node/__main__.py
    path = in_wheel if in_wheel.is_file() else package.parent / name
    spec = importlib.util.spec_from_file_location(f"{__name__}.{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    from node.learners.script import shared_memory
    from protocol.helpers import private_folders
else:
    private_folders = _load("protocol/helpers/private_folders.py")
    shared_memory = _load("node/learners/script/shared_memory.py")
