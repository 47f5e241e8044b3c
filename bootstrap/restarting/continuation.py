"""The decision table for a saved run of the wanted name: continue it, begin a new one, or refuse.

It is pure. bootstrap/saved_run.py gathers the facts, and acts on the decision.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Literal

IfChanged = Literal["stop", "resume", "new"]
"""What to do with an unfinished run if the options or the files have changed."""
Change = Literal["none", "inputs", "model"]
"""What differs from the saved run: its options or files, or the names and shapes of a script's tensors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedRun:
    """What the decision needs to know of a run.

    Attributes:
        is_script: whether `Host` has made it. A script's code and data are unknown, so they may always have changed.
    """

    change: Change
    is_script: bool
    has_trained: bool
    has_ended: bool


class Decision(Enum):
    """What `train` or `Host` does. A new run never changes the saved one."""

    CONTINUE = auto()
    CONTINUE_WITHOUT_CHANGES = auto()
    BEGIN_AFTER_END = auto()
    BEGIN_AFTER_CHANGE = auto()
    REFUSE_INPUTS = auto()
    REFUSE_MODEL = auto()


def decide(run: SavedRun, if_changed: IfChanged) -> Decision:
    """The first row that fits decides."""
    match run, if_changed:
        case SavedRun(is_script=True, has_ended=True), "stop" | "new":
            return Decision.BEGIN_AFTER_END
        case SavedRun(change="none"), _:
            return Decision.CONTINUE
        case SavedRun(change="inputs"), "resume":
            return Decision.CONTINUE_WITHOUT_CHANGES
        case SavedRun(change="inputs", has_trained=True, has_ended=False), "stop":
            return Decision.REFUSE_INPUTS
        case SavedRun(change="model", has_trained=True), "stop" | "resume":
            return Decision.REFUSE_MODEL
    return Decision.BEGIN_AFTER_CHANGE
