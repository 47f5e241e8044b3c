"""Keeps other libraries from taking this package for Hugging Face's package `kernels`.

In our processes, `import kernels` finds this package. transformers decides by the installed version number whether to
import from it, and would fail. bitsandbytes tries to import from it, and would tell the user to install it. That package
downloads and runs code, so it stays hidden.
"""

import logging
import os
import sys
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


def hide_hugging_face_kernels() -> None:
    """Make this process report version 0 for `kernels`, tell transformers not to use it, and drop the warning of
    bitsandbytes."""
    sys.meta_path.insert(0, _Finder())
    os.environ["USE_HUB_KERNELS"] = "NO"  # otherwise transformers 5.27 loads no model without that package
    logging.getLogger("bitsandbytes.backends.cpu.ops").addFilter(
        lambda record: "kernels-community" not in str(record.msg)
    )
