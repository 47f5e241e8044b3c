"""The peer's side of its connection to the user's script. shared_memory.py describes the requests."""

import contextlib
import os
import select
import signal
import socket
import threading
from multiprocessing.connection import Connection
from typing import Any

from node.learners.script.shared_memory import map_counters, map_window, receive, send
from protocol.errors import UserError


class ScriptChannel:
    """Sends requests to the script. Use it only from the compute thread, except for `counters`.

    Args:
        connection, file: the descriptors that the script has passed to this process.
    """

    def __init__(self, connection: int, file: int) -> None:
        for descriptor in (connection, file):
            os.set_inheritable(descriptor, False)
        self.counters = map_counters(file)
        self._connection = Connection(connection)
        self._file = file
        self._is_answer_due = False

    def leave_with_script(self) -> None:
        """Let this process leave the run if the script ends without a word, as when it is killed."""

        script = os.getppid()

        def wait() -> None:
            waiting = select.poll()
            waiting.register(self._connection, 0)  # a hang-up is always reported
            while not waiting.poll(1000) and os.getppid() == script:  # the script's forks keep the connection open
                pass
            os.kill(os.getpid(), signal.SIGTERM)
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(self._connection.fileno())) as connection:
                connection.shutdown(socket.SHUT_RDWR)  # ends `wait`

        threading.Thread(target=wait, daemon=True).start()

    def open_window(self, num_values: int) -> None:
        """Make `window`, fp32 [num_values], through which the weights pass. Call `wait` before writing to it."""
        self.window = map_window(self._file, num_values)

    def call(self, kind: str, **fields: Any) -> Any:
        """Send a request, and wait until the script has reached the end of its step and answered.

        Raises:
            UserError: the script has ended or failed.
        """
        self.post(kind, **fields)
        return self.wait()

    def post(self, kind: str, **fields: Any) -> None:
        """Like `call`, but only wait for the answer to the previous request."""
        self.wait()
        try:
            send(self._connection, kind=kind, **fields)
        except OSError:
            raise _ended() from None
        self._is_answer_due = True

    def wait(self) -> Any:
        """The answer to the last request; None if it was read before."""
        if not self._is_answer_due:
            return None
        self._is_answer_due = False
        try:
            answer = receive(self._connection)
        except EOFError, OSError:
            raise _ended() from None
        if "error" in answer:
            raise UserError(f"{answer['error']}; start it again")
        return answer["value"]


def _ended() -> UserError:
    return UserError("the script has ended without leaving the run; start it again")
