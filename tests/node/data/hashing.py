"""Counts the bytes that this process hashes."""

import contextlib
import hashlib
from collections.abc import Iterator
from typing import Any
from unittest import mock


@contextlib.contextmanager
def counting_hashed_bytes() -> Iterator[list[int]]:
    """Yields a list, which gets the size of each input of SHA-256 inside the block."""
    sizes: list[int] = []
    sha256 = hashlib.sha256

    class CountingHash:
        def __init__(self, data: bytes = b"") -> None:
            self._hash = sha256()
            self.update(data)

        def update(self, data: bytes | memoryview) -> None:
            sizes.append(memoryview(data).nbytes)
            self._hash.update(data)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._hash, name)

    with mock.patch.object(hashlib, "sha256", CountingHash):
        yield sizes
