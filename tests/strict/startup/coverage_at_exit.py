"""Under `make coverage`, saves the measurements of processes that end without Python's normal exit.

Most children are killed: test nodes, GPU scenarios, and every `Child`. So on Linux, `os.kill` first
asks a measured process to save and to end itself with the requested signal. coverage.py's option
`sigterm` would not cover SIGKILL, and our commands behave differently if SIGTERM has a handler.
"""

import contextlib
import functools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import coverage

SAVE_TIMEOUT_S = 30.0
"""Python runs no signal handler during a long native call. The measurements of such a process are lost."""

_kill = os.kill
_ending = threading.Lock()


def install() -> None:
    os._exit = functools.partial(_save_and_call, os._exit)
    os.execv = functools.partial(_save_and_call, os.execv)
    os.execve = functools.partial(_save_and_call, os.execve)
    if sys.platform == "linux":
        os.kill = _ask_and_kill
        for number in (signal.SIGKILL, signal.SIGTERM):
            signal.signal(signal.SIGRTMIN + number, _on_request)


def _save_and_call(end: Callable[..., Any], *arguments: object) -> Any:
    with _ending:
        with contextlib.suppress(Exception):  # the process may have reached its memory limit
            if (measurement := coverage.Coverage.current()) is not None:
                measurement.save()
        return end(*arguments)


def _on_request(request: int, frame: object) -> None:
    if not _ending.locked():
        _save_and_call(_kill, os.getpid(), request - signal.SIGRTMIN)


def _ask_and_kill(pid: int, number: int) -> None:
    with contextlib.suppress(OSError):  # the process has ended
        if number in (signal.SIGKILL, signal.SIGTERM) and _would_lose_data(pid, number):
            _kill(pid, signal.SIGRTMIN + number)
            deadline_s = time.monotonic() + SAVE_TIMEOUT_S
            with contextlib.suppress(OSError):
                while "zombie" not in _status(pid)["State"] and time.monotonic() < deadline_s:
                    time.sleep(0.01)  # portable builds of Python have no `pidfd_open`
            with contextlib.suppress(ProcessLookupError):
                _kill(pid, number)
            return
    _kill(pid, number)


def _status(pid: int) -> dict[str, str]:
    return dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())


def _would_lose_data(pid: int, number: int) -> bool:
    """Whether this signal would end a measured process at once. A stopped process could not save anything."""
    status = _status(pid)
    handled = int(status["SigCgt"], 16) | int(status["SigIgn"], 16)

    def is_handled(number: int) -> bool:
        return bool(handled >> (number - 1) & 1)

    is_measured = os.path.samefile(f"/proc/{pid}/exe", sys.executable) and is_handled(signal.SIGRTMIN + number)
    return is_measured and not is_handled(number) and "stopped" not in status["State"]
