"""The process that takes part in the run for a script. It is an ordinary `llm-node join`."""

import math
import os
import tempfile
from collections.abc import Sequence
from multiprocessing import Pipe

from llm_node.api.command import BackgroundCommand
from llm_node.api.errors import SwarmError
from llm_node.api.peer_interface import shared_memory

_INTERRUPTED = 130
"""The exit code after a signal during joining."""


class PeerProcess(BackgroundCommand):
    """Starts the peer. After `ask_to_leave`, it may still send requests until it has ended.

    Args:
        link: the invitation link, and further addresses after spaces.
        options: further options of `llm-node join`.
    """

    def __init__(self, link: str, options: Sequence[str]) -> None:
        self.file = _file_in_memory()
        os.ftruncate(self.file, shared_memory.COUNTERS_BYTES)
        self.counters = shared_memory.map_counters(self.file)
        self.counters.loss = math.nan
        self.counters.duty = self.counters.lr_factor = self.counters.num_peers = 1.0
        self.connection, theirs = Pipe()
        with theirs:
            super().__init__(
                ["join", f"--script={theirs.fileno()},{self.file}", *options],
                variables={"LLM_NODE_PEER": link},  # it is a password, and other users can read command lines
                descriptors=(theirs.fileno(), self.file),
            )

    def check_exit(self) -> None:
        """Wait for the end of the process, and raise SwarmError unless it has done its work."""
        exit_code = self._process.wait()
        if exit_code > 0 and exit_code != _INTERRUPTED:
            raise self._failure()
        if not self.counters.has_ended:
            raise SwarmError("the peer's process was stopped by a signal before the run ended; start the script again")

    def close(self) -> None:
        super().close()
        self.connection.close()
        os.close(self.file)


def _file_in_memory() -> int:
    """/dev/shm is not used, because containers allow only 64 MB there."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("llm-node")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
