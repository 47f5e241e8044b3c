"""Helpers for tests that build and install the package."""

import os
import shutil
from pathlib import Path

from tests import ROOT
from tests.strict.plugin import STARTUP

PACKAGES = ("averaging", "bootstrap", "kernels", "model", "node", "protocol")
VARIABLES = os.environ | {"PYTHONPATH": STARTUP}  # without the checkout
BUILD_WARNINGS = "(ext-modules|distutils).* is still .experimental|multiple Py_tp_repr"
"""The last one is from Hugging Face's package `kernels`, which setuptools loads as a plugin."""


def copy_of_sources(folder: Path) -> Path:
    """The tests build from a copy, so that the checkout gets no build files."""
    source = folder / "source"
    for package in ("llm_node", *PACKAGES):
        shutil.copytree(ROOT / package, source / package, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    return source
