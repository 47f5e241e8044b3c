"""Decides which symbolic links in a folder of data or of a model may be followed.

Such a folder is often a download, and what is read from it is sent to all members of a run. A link in it could lead to
the user's keys, or to a hidden file such as `.git/config`. So a link must lead to a visible file of the same folder,
and not into the home of a node.

Hugging Face's cache is the exception. Each file of a snapshot there is a link to a blob, which is named by a hash:

    <cache>/models--owner--name/snapshots/<revision>/<file>  →  <cache>/models--owner--name/blobs/<hash>
                                                             →  <cache>/blobs/<2 digits>/<hash>, in newer versions
"""

import os
import re
from pathlib import Path

_REPOSITORY = re.compile(r"(models|datasets)--.+")
_SHARED_BLOB = re.compile(r"[0-9a-f]{2}/[0-9a-f]{64}")


def leads_outside(path: Path, folder: Path) -> bool:
    """Whether `path`, which is named below `folder`, really is outside of it, hidden, or in a node's home there."""
    target = Path(os.path.realpath(path))
    root = Path(os.path.realpath(folder))
    if target.is_relative_to(root):
        below = [parent for parent in (target, *target.parents) if root in parent.parents]
        return any(parent.name.startswith(".") or is_home(parent) for parent in below)
    return not _is_cached_blob(target, root)


def is_home(path: Path) -> bool:
    """Whether this is the folder of a node, which has its key and the secrets of invitation links."""
    return os.path.exists(path / "identity.key")


def _is_cached_blob(target: Path, root: Path) -> bool:
    """Whether `root` is in a repository of a cache, and `target` is a blob of that cache."""
    repository = next((parent for parent in (root, *root.parents) if _REPOSITORY.fullmatch(parent.name)), None)
    if repository is None:
        return False
    shared = repository.parent / "blobs"
    is_shared = target.is_relative_to(shared) and _SHARED_BLOB.fullmatch(target.relative_to(shared).as_posix())
    return target.parent == repository / "blobs" or bool(is_shared)
