"""Prints the results of commands."""

import json
import sys
from contextlib import AbstractContextManager, nullcontext

from llm_node.cli.pasting import pasteable


def say(*lines: str) -> None:
    """Print lines for people on standard output. Commands in them are completed (see pasting.py)."""
    sys.stdout.write(pasteable("\n".join(lines)) + "\n")


def say_json(document: object) -> None:
    """Print a document for programs, as one line of JSON."""
    sys.stdout.write(json.dumps(document) + "\n")


def working(doing: str) -> AbstractContextManager[object]:
    """A spinner on standard error, which disappears after the block. A file or pipe gets nothing."""
    from rich.console import Console  # slow

    console = Console(stderr=True)
    return console.status(doing) if console.is_terminal else nullcontext()
