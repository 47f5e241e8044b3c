"""Runs `llm-node bootstrap` and `llm-node join` as child processes, and reads their events.

A child has its own process group, so Ctrl-C reaches only this process, which can then end its nodes in order. On Linux a
child also ends if this process is killed (protocol/libp2p/launch.py). A `Child` does not fit, because a node is a whole
command, which must be asked to leave instead of being killed.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

import psutil

from llm_node.api.command import AWAIT_ARGUMENTS, command_line
from model.hardware.memory import free_memory_bytes
from node.events import NodeEvent
from protocol.errors import UserError
from protocol.libp2p import launch

STOP_S = 10.0
"""A child that has not ended this long after SIGTERM is killed."""
_EARLY_START_BYTES = 2 << 30


class ChildNode:
    """One running command. Create it inside `ending_all_children`.

    Args:
        arguments: the command and its options, without `--events`.
        link: the value of `--peer`. It is a password, and other users can read command lines.
        listener: is called with each event, on another thread.
        awaits_arguments: the child only loads its code, until `send_arguments` gives it the others.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        link: str = "",
        listener: Callable[[NodeEvent], None] = lambda event: None,
        awaits_arguments: bool = False,
    ) -> None:
        self._command = arguments[0]
        self.listener = listener
        self._latest: dict[str, NodeEvent] = {}
        self._error = "no error message"
        self._has_ended = False
        self._changed = threading.Condition()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("LLM_NODE_")}
        command = command_line(*arguments, "--events", *[AWAIT_ARGUMENTS] * awaits_arguments)
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", launch.__file__, str(os.getpid()), *command],
            stdin=subprocess.PIPE if awaits_arguments else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            env=inherited | {"LLM_NODE_PEER": link},
            process_group=0,  # not a session: Linux shares the CPU by sessions, so our own peer could fall behind
        )
        self.pid = self._process.pid
        threading.Thread(target=self._read, daemon=True).start()

    def send_arguments(self, arguments: Sequence[str]) -> None:
        """Let a child that `awaits_arguments` run its command."""
        assert self._process.stdin
        with (
            contextlib.suppress(OSError, ValueError),
            self._process.stdin as pipe,
        ):  # `wait_for` reports a child that has ended
            pipe.write(json.dumps(arguments))

    def terminate(self) -> None:
        """Ask the child to end, without waiting for that."""
        self._process.terminate()

    def wait_for(self, name: str) -> NodeEvent:
        """The latest event with this name, as soon as there is one.

        Raises:
            UserError: the child has ended without one.
        """
        with self._changed:
            self._changed.wait_for(lambda: name in self._latest or self._has_ended)
            if name not in self._latest:
                raise UserError(f"llm-node {self._command} failed: {self._error}")
            return self._latest[name]

    def on_failure(self, report: Callable[[str], None]) -> None:
        """If the child fails or is killed, call `report` with its error message, on another thread."""

        def watch() -> None:
            with self._changed:
                self._changed.wait_for(lambda: self._has_ended)
            if self._process.returncode:
                report(self._error)

        threading.Thread(target=watch, daemon=True).start()

    def _read(self) -> None:
        try:
            with self._process:
                for line in self._process.stdout or ():
                    self._read_line(line.strip())
        finally:
            with self._changed:
                self._has_ended = True
                self._changed.notify_all()

    def _read_line(self, line: str) -> None:
        try:
            event = NodeEvent.from_json_line(line)
        except ValueError:  # it is from standard error
            self._error = line.removeprefix("llm-node: ") or self._error
            return
        self.listener(event)
        with self._changed:
            self._latest[event.name] = event
            self._changed.notify_all()


@contextlib.contextmanager
def waiting_bootstrap_node() -> Iterator[ChildNode | None]:
    """A bootstrap node that loads its code beside this process. With little memory, there is none, so that `train` can
    still refuse the run with a remedy."""
    with ending_all_children():
        has_room = free_memory_bytes() >= _EARLY_START_BYTES
        yield ChildNode(["bootstrap"], awaits_arguments=True) if has_room else None


@contextlib.contextmanager
def ending_all_children(*, including: ChildNode | None = None) -> Iterator[None]:
    """At the end of the block, also after a signal, end every child that this process has started in it, and an older one."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_DFL:  # under `nohup`, SIGHUP stays ignored
            signal.signal(number, _interrupt)
    earlier = [child for child in psutil.Process().children() if not (including and child.pid == including.pid)]
    try:
        yield
    finally:
        # The list of the system also has a child that was just being started when a signal came.
        processes = [child for child in psutil.Process().children() if child not in earlier]
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.terminate()
        _, left = psutil.wait_procs(processes, timeout=STOP_S)
        for process in left:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(left)


def _interrupt(_number: int, _frame: object) -> NoReturn:
    """Do the same as Ctrl-C. Later signals are ignored, because a closing terminal sends SIGHUP twice."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt
