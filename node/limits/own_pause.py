"""The pause that the owner asks for with `llm-node pause` or on the page. It is a file, so it lasts over restarts."""

import math
from pathlib import Path

from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically
from protocol.helpers.state_files import copy_of, read_state, remove_state, write_state


def paused_until_s(path: Path) -> float:
    """The Unix time at which the pause ends: infinite if it lasts until `llm-node resume`, and 0 if there is none."""
    try:
        return float(read_state(path))
    except OSError:
        return 0.0
    except ValueError:  # such as an empty file
        return math.inf


def pause(path: Path, *, until_s: float = math.inf) -> None:
    """Begin a pause.

    Raises:
        UserError: the file cannot be written.
    """
    try:
        if math.isfinite(until_s):
            write_state(path, b"%f" % until_s)
        else:  # an empty file cannot be damaged, and fits on a full disk
            write_atomically(path, [])
            copy_of(path).unlink(missing_ok=True)
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; free some space, or stop the peer") from None


def resume(path: Path) -> None:
    """End the pause, if there is one.

    Raises:
        UserError: the file cannot be deleted.
    """
    try:
        remove_state(path)
    except OSError as error:
        raise UserError(f"cannot delete {path}: {error.strerror}; check its permissions") from None
