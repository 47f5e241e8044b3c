"""Marks the lines of a report that a user need not read."""


class Routine(str):
    """A line that `llm-node train` writes only to its log, unless it has `--verbose`. Other commands print it.

    It must not quote the training data, because users share their logs. A text that is made from it loses the mark.
    """

    __slots__ = ()


def routine_if(is_routine: bool, line: str) -> str:
    """The line, with the mark if the condition holds."""
    return Routine(line) if is_routine else line
