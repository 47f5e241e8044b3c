"""The version of llm-node, the numbers of its formats, and what to say if two nodes cannot work together.

The version is in the code, because the metadata of an editable installation stays the same after `git pull`.
docs/reference/protocol.md says which changes need a new format.
"""

import re
from typing import Final

VERSION = "0.2.0"
"""The version of llm-node. It must equal the one in pyproject.toml."""
STORED_FORMAT: Final = 28
"""The format of manifests, checkpoints and all other files in a home. A run keeps the number in its manifest for ever."""
OLDEST_STORED_FORMAT: Final = 22
"""From this format on, all runs can be opened (node/storage/migrations.py). This number never rises."""
WIRE_FORMAT: Final = 28
"""The format of the messages between nodes. Nodes with different numbers do not work together."""
WIRE_FORMAT_SINCE = "0.2.0"
"""The first version with this WIRE_FORMAT. A bootstrap node demands it, so older nodes leave and ask for an upgrade."""
VERSION_PATTERN = r"^[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}$"


def checked_version(text: object) -> str:
    """A version that another node has sent; empty unless it is three numbers. So it is safe to show anywhere."""
    return text if isinstance(text, str) and re.fullmatch(VERSION_PATTERN, text) else ""


def is_older(version: str, than: str) -> bool:
    """Compare two versions. An empty or malformed one is older than all others."""
    return _numbers(version) < _numbers(than)


def _numbers(version: str) -> list[int]:
    return [int(part) for part in checked_version(version).split(".") if part]


def upgrade_here(cause: str) -> str:
    """The error message if this installation is too old."""
    return f"{cause}, but this machine has llm-node {VERSION} and must upgrade; install the new version (docs/start/install.md)"
