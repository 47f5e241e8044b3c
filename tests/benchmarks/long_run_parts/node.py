"""One node of the long run: the real command in a namespace, and what it uses of the machine."""

import contextlib
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from node.checkpoints.approved import read_approved
from tests.benchmarks.long_run_parts.folder import ENVIRONMENT, Folder
from tests.net.process import command_line

LEAVING_S = 60.0
_WITH_THIS_SCRIPT = ("setpriv", "--pdeathsig=TERM")
"""Ends a node even if this script gets SIGKILL."""


class Node:
    """A node that can be started several times, with the same home and log.

    Args:
        inside: the beginning of a command line that enters its namespace.
        temporary: becomes its TMPDIR, which counts as its disk use.
    """

    def __init__(self, name: str, *, folder: Folder, inside: Sequence[str], temporary: Path) -> None:
        self.name = name
        self.home = folder.home(name)
        self.phase = 0
        """Counts starts, pauses and resumptions. Growth is judged within one phase."""
        self.process: subprocess.Popen[bytes] | None = None
        """None while the node is meant to be off."""
        self._folder = folder
        self._inside = inside
        self._temporary = temporary
        self._arguments: Sequence[str] = ()
        self._children: set[psutil.Process] = set()
        temporary.mkdir()

    def start(self, *arguments: str) -> None:
        """Start the node; without arguments, with the same ones as before."""
        self._arguments = arguments or self._arguments
        command = command_line(*self._arguments, f"--name={self.name}", f"--home={self.home}")
        with self._folder.log(self.name).open("a") as log:
            print("$", shlex.join(command), file=log, flush=True)
            self.process = subprocess.Popen(
                [*self._inside, *_WITH_THIS_SCRIPT, *command],
                cwd=self._folder.path,
                env=ENVIRONMENT | {"TMPDIR": str(self._temporary)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches only this script, which then stops the nodes
            )
        self.phase += 1

    def command(self, *arguments: str) -> str:
        """Run another `llm-node` command on this node's host and home."""
        command = command_line(*arguments, f"--home={self.home}")
        return self._folder.run(arguments[0], [*self._inside, "env", f"TMPDIR={self._temporary}", *command])

    def stop(self, number: signal.Signals = signal.SIGINT) -> None:
        """Send a signal to the node's main process. Whatever does not end by itself is a problem, and is killed."""
        if (process := self.process) is None:
            return
        self._processes()
        process.send_signal(number)
        try:
            process.wait(LEAVING_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            self._folder.note(f"{self.name} did not end within {LEAVING_S:.0f} s of {number.name}", is_problem=True)
        deadline_s = time.monotonic() + 10.0
        while (left := [*filter(_is_alive, self._children)]) and time.monotonic() < deadline_s:
            time.sleep(0.2)
        for child in left:
            with contextlib.suppress(psutil.Error):
                name = child.name()
                child.kill()
                self._folder.note(f"{self.name} left the process {name} behind", is_problem=True)
        self.process = None

    def record_resources(self) -> None:
        """Add a line to resources.jsonl, if the node runs.

        Memory is the sum of the resident sets, without mapped files. Linux drops and reloads pages of libraries at any
        time, which can look like a leak, or hide one.
        """
        rows = []
        for process in self._processes():
            with contextlib.suppress(psutil.Error):
                memory = process.memory_info()
                rows.append((memory.rss - memory.shared, process.num_fds(), process.num_threads()))
        if not rows or self.process is None or (sent_bytes := _sent_bytes(self.process.pid)) is None:
            return
        kept = {each.approved.parts[0].root: each for run in self.home.glob("runs/*") for each in read_approved(run)}
        memory_bytes, num_files, num_threads = map(sum, zip(*rows, strict=True))
        self._folder.append(
            "resources.jsonl",
            node=self.name,
            phase=self.phase,
            memory_bytes=memory_bytes,
            main_memory_bytes=rows[0][0],
            num_files=num_files,
            num_threads=num_threads,
            num_processes=len(rows),
            disk_bytes=_size_bytes(self.home) + _size_bytes(self._temporary),
            kept_bytes=sum(each.size_bytes for each in kept.values()),
            sent_bytes=sent_bytes,
        )

    def _processes(self) -> list[psutil.Process]:
        """The main process and all its descendants, also those whose parent has ended."""
        self._children = {*filter(_is_alive, self._children)}
        if self.process is not None and self.process.poll() is None:
            with contextlib.suppress(psutil.Error):
                main = psutil.Process(self.process.pid)
                self._children.update(main.children(recursive=True))
                return [main, *self._children]
        return []


def _is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.Error):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def _size_bytes(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # the node deletes files meanwhile
                total += Path(parent, name).lstat().st_size
    return total


def _sent_bytes(pid: int) -> int | None:
    """What the host of a process has sent, with all headers; None if the process has just ended."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/net/dev").read_text().splitlines():
            device, _, counters = line.partition(":")
            if device.strip() == "up":
                return int(counters.split()[8])
    return None
