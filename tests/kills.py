"""Shows what a kill would leave on the disk, at every write of some code."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from model.formats.weights import encode_chunks


@contextlib.contextmanager
def copies_at_each_write(folder: Path, *, into: Path, writer: str) -> Iterator[list[Path]]:
    """The list gets a copy of `folder` before each flush, renaming and deletion, and before each chunk of weights that
    the module `writer` encodes."""
    copies: list[Path] = []

    def after_copy(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            copies.append(shutil.copytree(folder, into / str(len(copies))))
            return function(*arguments, **options)

        return call

    each_chunk = after_copy(lambda chunk: chunk)
    writes: dict[str, Any] = {name: after_copy(getattr(os, name)) for name in ("fsync", "replace", "unlink")}
    with (
        mock.patch.multiple(os, **writes),
        mock.patch(f"{writer}.encode_chunks", lambda tensors: map(each_chunk, encode_chunks(tensors))),
    ):
        yield copies
