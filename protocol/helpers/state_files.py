"""Small files that survive damage. Each is written twice: as `<name>`, and as `<name>.copy` with a checksum.

The copy is one line with the SHA-256 of the content, and then the content. An intact copy always counts. If the copy is
damaged or missing, the file counts. The file itself has no checksum, so that people and other programs can read it.

Reading repairs nothing, because commands read these files while a node writes them. `repair_state` runs when a node
starts, and before each write. It reports damage when it repairs it, so the damage is reported once. A damaged file is
renamed to `<name>.damaged` and not deleted, because its owner may have edited it.
Content that has its checksum is never damaged, even if this version cannot parse it.
"""

import contextlib
import hashlib
import logging
import os
from collections.abc import Callable
from pathlib import Path

from protocol.errors import ProtocolError, VersionError
from protocol.helpers.atomic_files import rename_durably, write_atomically

logger = logging.getLogger(__name__)


COPY_SUFFIX = ".copy"
_UNCHECKED = b"?"
"""Follows the checksum in a copy that was made from the file, which may have been damaged too."""
_MODE = 0o600
"""Some of these files contain secrets."""


def write_state(path: Path, content: bytes, *, is_cache: bool = False) -> None:
    """Write a file and its copy, unless they have this content already.

    Args:
        is_cache: see `write_atomically`.

    Raises:
        OSError: the file could not be written, and has its earlier content.
    """
    repair_state(path)
    if read_copy(path) == content:
        return
    new = _new_version(path)
    try:
        write_atomically(new, [content], temporary=new, is_cache=is_cache, mode=_MODE)
        keep_copy(path, content, is_cache=is_cache)  # on a full disk, neither file changes
        (os.replace if is_cache else rename_durably)(new, path)
    finally:
        new.unlink(missing_ok=True)


def read_state(path: Path) -> bytes:
    """The content of a file. It is unchecked if the copy is not intact. Raises OSError if neither can be read."""
    content = read_copy(path)
    return path.read_bytes() if content is None else content


def load_state[T](path: Path, parse: Callable[[bytes], T], *, consequence: str, is_cache: bool = False) -> T | None:
    """The parsed content of a file; None if it is missing, or if both the file and its copy are damaged.

    Args:
        parse: raises ValueError or ProtocolError for damaged content. Both files are then set aside.
        consequence: tells the owner what that means.
        is_cache: intact content that cannot be parsed is ignored.

    Raises:
        OSError: the file cannot be read.
        VersionError: the content is intact, but cannot be parsed. The files stay as they are.
    """
    try:
        return parse(read_state(path))
    except FileNotFoundError:
        return None
    except ValueError, ProtocolError:
        if read_copy(path, only_checked=True) is not None:
            problem = f"{path} is intact, but another version of llm-node has written it"
            if not is_cache:
                raise VersionError(f"{problem}; install the newest version") from None
            logger.warning("%s, so %s", problem, consequence)
            return None
        set_aside(path)
        set_aside(copy_of(path))
        report_damage(path, f"it has no intact copy, so {consequence}")
        return None


def remove_state(path: Path) -> None:
    """Delete a file and its copy. Raises OSError if that fails."""
    copy_of(path).unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def repair_state(path: Path) -> None:
    """Restore a file from its copy, or a damaged copy from the file. Raises OSError if that fails."""
    copied = read_copy(path)
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        content = None
    if copied is not None and content != copied:
        new = _new_version(path)
        if new.is_file() and new.read_bytes() == copied:  # `write_state` was killed before its last step
            rename_durably(new, path)
        else:
            restore_from_copy(path, copied)
    elif copied is None and content is not None and copy_of(path).exists():
        keep_copy(path, content, is_checked=False)


def restore_from_copy(path: Path, content: bytes, *, advice: str = "") -> None:
    """Replace a damaged or missing file by the `content` of its copy, and report that. Raises OSError if it fails."""
    before = path.stat() if path.exists() else None
    set_aside(path)
    write_atomically(path, [content], mode=_MODE)
    if before is None:
        logger.error("%s was missing; it was restored from its copy", path)
        return
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))  # older homes order their runs by the manifests' times
    report_damage(path, f"it was restored from its copy{advice}")


def keep_copy(path: Path, content: bytes, *, is_cache: bool = False, is_checked: bool = True) -> None:
    """Write only the copy, unless it is up to date. A damaged copy is reported. Raises OSError if writing fails."""
    copied = read_copy(path)
    if copied == content:
        return
    is_damaged = copied is None and copy_of(path).exists()
    first_line = _checksum(content) + _UNCHECKED * (not is_checked)
    write_atomically(copy_of(path), [first_line, b"\n", content], is_cache=is_cache, mode=_MODE)
    if is_damaged:
        report_damage(copy_of(path), "it was written again")


def read_copy(path: Path, *, only_checked: bool = False) -> bytes | None:
    """The content of `path` according to its copy; None if that is missing, damaged or cannot be read."""
    try:
        checksum, line_end, content = copy_of(path).read_bytes().partition(b"\n")
    except OSError:
        return None
    checksum = checksum if only_checked else checksum.removesuffix(_UNCHECKED)
    return content if line_end and checksum == _checksum(content) else None


def copy_of(path: Path) -> Path:
    """Where the copy of a file is."""
    return path.with_name(path.name + COPY_SUFFIX)


def set_aside(path: Path) -> None:
    """Rename a damaged file to `<name>.damaged`, if it exists and the disk can be written."""
    with contextlib.suppress(OSError):
        path.replace(path.with_name(path.name + ".damaged"))


def report_damage(path: Path, consequence: str) -> None:
    """Tell the owner about a damaged file. All damage is reported in this form."""
    logger.error("%s was damaged; %s", path, consequence)


def _new_version(path: Path) -> Path:
    return path.with_name(path.name + ".tmp")


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).hexdigest().encode()
