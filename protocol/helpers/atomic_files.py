"""Writes files atomically, so that a crash or a full disk never leaves half a file."""

import hashlib
import logging
import os
from collections.abc import Iterable
from pathlib import Path

logger = logging.getLogger(__name__)

HASH = "{sha256}"
"""`write_atomically` replaces this part of a file's name by the SHA-256 of the content."""


def write_atomically(
    path: Path,
    chunks: Iterable[bytes | bytearray | memoryview],
    *,
    temporary: Path | None = None,
    is_cache: bool = False,
    mode: int = 0o666,
) -> Path:
    """Write a file that is either complete or unchanged after a crash.

    The content goes to a temporary file, which is flushed to disk and then renamed.

    Args:
        path: the file; an existing one is replaced. If its name contains `HASH`, this becomes the SHA-256 of the content.
        chunks: the content in order.
        temporary: a file in the same folder; by default `path` with the suffix `.tmp` added. Callers that may write
            `path` at the same time need different ones.
        is_cache: do not wait for the disk, which could stall the event loop. A power cut may then damage the file.
        mode: the file's permissions, from which the umask is removed.

    Returns:
        The path of the new file.

    Raises:
        OSError: the file could not be written and is unchanged. The temporary file is removed.
    """
    temporary = temporary or path.with_name(path.name + ".tmp")
    digest = hashlib.sha256()
    try:
        with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            for chunk in chunks:
                file.write(chunk)
                if HASH in path.name:
                    digest.update(chunk)
            if not is_cache:
                file.flush()
                os.fsync(file.fileno())
        path = path.with_name(path.name.replace(HASH, digest.hexdigest()))
        (os.replace if is_cache else rename_durably)(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    return path


def rename_durably(written: Path, path: Path) -> None:
    """Rename a file whose content is already on the disk to `path`, in the same folder.

    Raises:
        OSError: the file could not be renamed.
    """
    os.replace(written, path)
    try:
        descriptor = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)  # so that the new name survives a power cut
        finally:
            os.close(descriptor)
    except OSError as error:  # the file is complete, and some file systems cannot flush a folder
        logger.warning("could not flush the folder %s to disk: %s", path.parent, error)
