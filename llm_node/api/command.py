"""Runs the command `llm-node` from Python."""

import sys
from pathlib import Path

from llm_node.api.errors import SwarmError


def command_line(*arguments: str) -> list[str]:
    """With -P, the modules in the user's folder cannot replace ours."""
    return [sys.executable, "-P", str(Path(__file__).parents[1] / "__main__.py"), *arguments]


def failure(error_output: str, exit_code: int) -> SwarmError:
    """The error for a command that has failed. Its own errors are one line; anything else is shown in full."""
    last = error_output.strip().rpartition("\n")[2]
    if last.startswith("llm-node: "):
        return SwarmError(last.removeprefix("llm-node: "))
    return SwarmError(f"llm-node has ended with exit code {exit_code}\n{error_output[-4000:]}".strip())
