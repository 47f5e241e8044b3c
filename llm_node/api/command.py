"""Runs the command `llm-node` from Python.

This does not use `Child` (protocol/helpers/child_process.py), because the user's process must not import `protocol`. Also, a
node must save its state and leave the run when the script ends, while a `Child` is killed.
"""

import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from llm_node.api.errors import SwarmError

logger = logging.getLogger("llm_node")

AWAIT_ARGUMENTS = "--more-arguments-on-stdin"
"""At the end of a command line, this is replaced by the JSON list on standard input."""


def command_line(*arguments: str) -> list[str]:
    """With -P, the modules in the user's folder cannot replace ours."""
    return [sys.executable, "-P", str(Path(__file__).parents[1] / "__main__.py"), *arguments]


def failure(error_output: str, exit_code: int) -> SwarmError:
    """The error for a command that has failed. Its own errors are one line; anything else is shown in full."""
    last = error_output.strip().rpartition("\n")[2]
    if last.startswith("llm-node: "):
        return SwarmError(last.removeprefix("llm-node: "))
    return SwarmError(f"llm-node has ended with exit code {exit_code}\n{error_output[-4000:]}".strip())


class BackgroundCommand:
    """Starts a node. Its messages go to the logger `llm_node`.

    Args:
        variables: further environment variables.
        descriptors: the files that the node inherits.
    """

    def __init__(
        self, arguments: Sequence[str], *, variables: Mapping[str, str], descriptors: Sequence[int] = ()
    ) -> None:
        self._errors = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115  # `close` closes it
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", **variables}
        environment.pop("TORCHELASTIC_RUN_ID", None)  # the node is no rank of the script's torchrun
        self._process = subprocess.Popen(
            command_line(*arguments),
            env=environment,
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
            errors="replace",
            start_new_session=True,  # Ctrl-C must reach only the script, which then lets the node leave
        )
        self._reading = threading.Thread(target=self._read_output, daemon=True)
        self._reading.start()

    def _read_output(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout:
            for line in self._process.stdout:
                kind, _, text = line.rstrip().partition(" ")
                self._take_line(kind, text)

    def _take_line(self, kind: str, text: str) -> None:
        logger.log(logging.WARNING if kind == "warning" else logging.INFO, "%s", text)

    @property
    def is_running(self) -> bool:
        """Whether the process has not ended yet."""
        return self._process.poll() is None

    def ask_to_leave(self) -> None:
        """The node saves its state and tells the swarm."""
        self._process.terminate()

    def _failure(self) -> SwarmError:
        exit_code = self._process.wait()
        self._errors.seek(0)
        return failure(self._errors.read(), exit_code)

    def close(self) -> None:
        """End the node and its network daemon at once, if they still run."""
        self._process.kill()  # the daemon ends with it
        self._process.wait()
        self._reading.join(timeout=1.0)
        self._errors.close()
