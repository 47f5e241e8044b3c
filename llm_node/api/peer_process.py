"""The process that takes part in the run for a script. It is an ordinary `llm-node join`."""

import logging
import math
import os
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from multiprocessing import Pipe

from llm_node.api.command import command_line, failure
from llm_node.api.errors import SwarmError
from llm_node.api.peer_interface import shared_memory

logger = logging.getLogger("llm_node")

_INTERRUPTED = 130
"""The exit code after a signal during joining."""


class PeerProcess:
    """Starts the peer. Its messages go to the logger `llm_node`.

    Args:
        options: further options of `llm-node join`.
    """

    def __init__(self, link: str, options: Sequence[str]) -> None:
        self.file = _file_in_memory()
        os.ftruncate(self.file, shared_memory.COUNTERS_BYTES)
        self.counters = shared_memory.map_counters(self.file)
        self.counters.loss = math.nan
        self.counters.duty = self.counters.lr_factor = self.counters.num_peers = 1.0
        self.connection, theirs = Pipe()
        self._errors = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115  # `close` closes it
        # The invitation link is a password, and other users can read command lines. The peer is no rank of the script's torchrun.
        environment = os.environ | {"LLM_NODE_PEER": link, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
        environment.pop("TORCHELASTIC_RUN_ID", None)
        with theirs:
            self._process = subprocess.Popen(
                command_line("join", f"--script={theirs.fileno()},{self.file}", *options),
                env=environment,
                pass_fds=(theirs.fileno(), self.file),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                text=True,
                errors="replace",
                start_new_session=True,  # Ctrl-C must reach only the script, which then lets the peer leave
            )
        self._logging = threading.Thread(target=self._log_output, daemon=True)
        self._logging.start()

    def _log_output(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout:
            for line in self._process.stdout:
                level, _, text = line.rstrip().partition(" ")
                logger.log(logging.WARNING if level == "warning" else logging.INFO, "%s", text)

    @property
    def is_running(self) -> bool:
        """Whether the process has not ended yet."""
        return self._process.poll() is None

    def ask_to_leave(self) -> None:
        """The peer saves a checkpoint and tells the swarm. It may still send requests until it has ended."""
        self._process.terminate()

    def check_exit(self) -> None:
        """Wait for the end of the process, and raise SwarmError unless it has done its work."""
        exit_code = self._process.wait()
        if exit_code > 0 and exit_code != _INTERRUPTED:
            self._errors.seek(0)
            raise failure(self._errors.read(), exit_code)
        if not self.counters.has_ended:
            raise SwarmError("the peer's process was stopped by a signal before the run ended; start the script again")

    def close(self) -> None:
        """End the peer and its network daemon at once, if they still run."""
        self._process.kill()  # the daemon ends with it
        self._process.wait()
        self._logging.join(timeout=1.0)
        self.connection.close()
        self._errors.close()
        os.close(self.file)


def _file_in_memory() -> int:
    """/dev/shm is not used, because containers allow only 64 MB there."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("llm-node")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
