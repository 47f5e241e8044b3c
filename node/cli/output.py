"""Prints the results of commands."""

from __future__ import annotations

import sys


def say(*lines: str) -> None:
    """Print lines on standard output."""
    sys.stdout.write("\n".join(lines) + "\n")
