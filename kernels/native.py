"""Loads the C libraries.

The libraries are compiled when the package is built (see pyproject.toml). Without a C compiler they are missing.
The kernels then use slower torch code, and the pipeline planner tries fewer plans.
They are loaded with ctypes and do not use Python's API, so the same files work with every version of Python.
"""

import ctypes
import functools
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path


@functools.cache
def library_named(name: str, folder: Path = Path(__file__).parent) -> ctypes.CDLL | None:
    """The library compiled from `<folder>/<name>.c`; None if it is missing. Its functions run without the GIL."""
    for suffix in EXTENSION_SUFFIXES:
        path = folder / f"_{name}{suffix}"
        if path.is_file():
            return ctypes.CDLL(str(path))
    return None
