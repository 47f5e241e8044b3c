"""Keeps other libraries from taking this package for Hugging Face's package `kernels`.

In our processes, `import kernels` finds this package. transformers decides by the installed version number whether to
import from it, and would fail. bitsandbytes tries to import from it, and would tell the user to install it. That package
downloads and runs code, so it stays hidden. The only exception is bitsandbytes' kernels for Apple's GPUs (`get_kernel`).
"""

import logging
import os
import sys
from importlib.machinery import PathFinder
from importlib.metadata import Distribution, DistributionFinder
from pathlib import Path


class _OurKernels(Distribution):
    """The metadata of this package. Its version is lower than any that a library accepts."""

    def read_text(self, filename: str) -> str | None:
        return "Name: kernels\nVersion: 0\n" if filename == "METADATA" else None

    def locate_file(self, path: object) -> Path:
        return Path(__file__).parents[1] / str(path)


class _Finder:
    """Answers `importlib.metadata` when it looks for `kernels`. It finds no modules."""

    def find_spec(self, *_arguments: object, **_options: object) -> None:
        return None

    def find_distributions(self, context: DistributionFinder.Context | None = None) -> list[Distribution]:
        return [_OurKernels()] if context is not None and context.name == "kernels" else []


_FINDER = _Finder()


def get_kernel(repository: str, **options: object) -> object:
    """Give bitsandbytes its Metal kernels, if the user has installed Hugging Face's package. Raises ImportError otherwise."""
    elsewhere = [folder for folder in sys.path if not os.path.exists(Path(folder, "kernels", "name_clash.py"))]
    theirs = PathFinder.find_spec("kernels", elsewhere)
    if repository != "kernels-community/bitsandbytes-mps" or theirs is None or theirs.loader is None:
        raise ImportError(f"{repository} is not available")
    package = sys.modules["kernels"]  # their modules import each other by this name, so they become part of our package
    package.__path__.extend(theirs.submodule_search_locations or ())
    sys.meta_path.remove(_FINDER)  # they check their own version
    try:
        theirs.loader.exec_module(package)
        return package.get_kernel(repository, **options)
    finally:
        vars(package)["get_kernel"] = get_kernel
        sys.meta_path.insert(0, _FINDER)


def hide_hugging_face_kernels() -> None:
    """Make this process report version 0 for `kernels`, tell transformers not to use it, and drop the warning of
    bitsandbytes."""
    sys.meta_path.insert(0, _FINDER)
    os.environ["USE_HUB_KERNELS"] = "NO"  # otherwise transformers 5.27 loads no model without that package
    logging.getLogger("bitsandbytes.backends.cpu.ops").addFilter(
        lambda record: "kernels-community" not in str(record.msg)
    )
