"""The only place that compares numbers of rollbacks.

A rollback begins a new history of the run. Records, checkpoints and counts note the `num_rollbacks` of the control record under
which they were made, and so belong to one history.
"""

from typing import NamedTuple, Protocol


class InHistory(Protocol):
    """Anything that belongs to one history."""

    @property
    def num_rollbacks(self) -> int: ...


class RunHistory(NamedTuple):
    """One history, for things that have no field of this name."""

    num_rollbacks: int = 0


def same_history(one: InHistory, other: InHistory) -> bool:
    """Whether both belong to one history. Nodes in different histories ignore each other."""
    return one.num_rollbacks == other.num_rollbacks


def is_undone(earlier: InHistory, *, by: InHistory) -> bool:
    """Whether a rollback lies between the two. A checkpoint that is newer than a node's control record is not undone."""
    return earlier.num_rollbacks < by.num_rollbacks


class RollbackWatch:
    """Tells a task when to forget what it has collected."""

    def __init__(self, control: InHistory) -> None:
        self.history = RunHistory(control.num_rollbacks)

    def notices_rollback(self, control: InHistory) -> bool:
        """Whether there was one since the last call."""
        known = self.history
        self.history = RunHistory(control.num_rollbacks)
        return not same_history(known, control)
