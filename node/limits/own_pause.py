"""The pause that the owner asks for with `llm-node pause` or on the page. It is a file, so it lasts over restarts."""

import math
from pathlib import Path

from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically


def paused_until_s(path: Path) -> float:
    """The Unix time at which the pause ends: infinite if it lasts until `llm-node resume`, and 0 if there is none."""
    try:
        return float(path.read_bytes())
    except OSError:
        return 0.0
    except ValueError:  # such as a file made with `touch`, or on a full disk
        return math.inf


def pause(path: Path, *, until_s: float = math.inf) -> None:
    """Begin a pause.

    Raises:
        UserError: the file cannot be written.
    """
    try:
        write_atomically(path, [b"%f" % until_s if math.isfinite(until_s) else b""])
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; free some space, or stop the peer") from None


def resume(path: Path) -> None:
    """End the pause, if there is one.

    Raises:
        UserError: the file cannot be deleted.
    """
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise UserError(f"cannot delete {path}: {error.strerror}; check its permissions") from None
