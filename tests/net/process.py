"""Real `llm-node` processes for tests, which wait for their JSON events.

Starting Python and importing torch takes five seconds of CPU time. Therefore the processes are forks of a process
that has already imported everything (the "forkserver" of Python's multiprocessing).
"""

import asyncio
import json
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TextIO
from unittest import mock

import psutil

from llm_node.cli.main import main
from node.learners.full_model_learner import FullModelLearner
from node.pipeline.steps import PipelineSteps
from tests import ROOT
from tests.events import check_names

PATIENCE_S = 1100.0
"""Only ends a wait that would never end. It is just below pytest's timeout (pyproject.toml), so that the error can say
which events came instead."""

Event = dict[str, Any]


def command_line(*arguments: str) -> list[str]:
    """The `llm-node` command, run by this Python interpreter."""
    return [sys.executable, "-m", "llm_node", *arguments]


def environment(temporary: Path) -> dict[str, str]:
    """Environment variables of a node: one thread, and `temporary` for the files that a killed node leaves."""
    return dict(os.environ) | {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "TMPDIR": str(temporary)}


AT_NORMAL_PRIORITY = (
    "from node.computing import compute; compute.NICENESS = 0; from llm_node.__main__ import main; main()"
)
"""At its usual low priority, a trainer gets only a tenth as much CPU time as each of the other test processes."""
PAUSE_S = 0.2


def main_with_pauses() -> None:
    """`llm-node` with a pause after each inner step, so that trainers of several tests do not slow each other down.

    A log gets a line of progress in every second. A node has time to announce that it leaves, also on a busy machine.
    """
    for kind in (FullModelLearner, PipelineSteps):
        kind.step = _with_pause(kind.step)  # type: ignore[assignment,method-assign]
    mock.patch("llm_node.cli.running.progress_log.PROGRESS_INTERVAL_S", 1.0).start()
    mock.patch("node.swarm.swarm_node.CLOSE_S", 60.0).start()
    main()


def _with_pause(step: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    async def step_and_pause(*args: Any) -> Any:
        taken = await step(*args)
        await asyncio.sleep(PAUSE_S)
        return taken

    return step_and_pause


FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["tests.net.preloaded"])


class Fork:
    """A fork that runs `llm-node`. It has the methods of `subprocess.Popen` that tests need.

    Args:
        arguments: command and options.
        temporary: see `environment`.
        errors: file for standard error.
        program: the function to run: `llm_node.cli.main.main`, or one that calls it; must be picklable.
    """

    def __init__(
        self, arguments: Sequence[str], *, temporary: Path, errors: Path, program: Callable[[], None] = main_with_pauses
    ) -> None:
        reader, writer = FORKS.Pipe(duplex=False)
        given = (program, [*arguments], environment(temporary), writer, errors)
        self._process = FORKS.Process(target=_run, args=given)
        self._process.start()
        writer.close()
        self.stdout: TextIO = os.fdopen(os.dup(reader.fileno()))
        reader.close()
        assert self._process.pid is not None
        self.pid: int = self._process.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, or minus the number of the signal that ended the process; None while it runs."""
        return self._process.exitcode

    def wait(self) -> int:
        """Wait for the end, and return the exit code."""
        self._process.join()
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.returncode is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


def _run(
    program: Callable[[], None], arguments: list[str], variables: dict[str, str], output: Connection, errors: Path
) -> None:
    """Set up the environment and output of a fork, and run `program` in it."""
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(ROOT)
    tempfile.tempdir = None  # makes tempfile read TMPDIR again
    with errors.open("wb") as file:
        os.dup2(file.fileno(), sys.stderr.fileno())
    os.dup2(output.fileno(), sys.stdout.fileno())
    output.close()
    sys.argv = ["llm-node", *arguments]
    program()


def has_ended(process: psutil.Process) -> bool:
    """Whether a process has ended, even if its parent has not waited for it."""
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def has_averaged(exchange: Event) -> bool:
    """Whether the peer averaged with its partner in this `exchange` event."""
    return exchange["outcome"] in ("averaged", "clipped")


class NodeProcess:
    """A running node.

    Args:
        name: the node's `--name`.
        arguments: command and options, without `--name`, `--home` and `--events`.
        folder: the node's home is `folder/name`; its standard error is written to a file in `folder`.
        temporary: see `environment`.
        program: see `Fork`.
        is_named: False leaves out `--name`.
    """

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        *,
        folder: Path,
        temporary: Path,
        program: Callable[[], None] = main_with_pauses,
        is_named: bool = True,
    ) -> None:
        self.name, self.home = name, folder / name
        self._command = arguments[0]
        self.events: list[Event] = []
        self._changed = threading.Condition()
        self._ended = False
        self._errors = folder / f"{name}.{time.monotonic_ns()}.err"
        line = (*arguments, "--events", *[f"--name={name}"] * is_named, f"--home={self.home}")
        self.process = Fork(line, temporary=temporary, errors=self._errors, program=program)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    # ---- events

    def _read(self) -> None:
        for line in self.process.stdout:
            event = json.loads(line)
            with self._changed:
                self.events.append(event)
                self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def wait_for(
        self,
        name: str | tuple[str, ...],
        where: Callable[[Event], bool] = lambda event: True,
        *,
        since: int = 0,
        count: int = 1,
    ) -> Event:
        """Wait for an event, and return it.

        Args:
            name: the event's name, or several possible names.
            where: a condition on the event.
            since: only events from this number on count (see `mark`).
            count: how many such events to wait for; the last one is returned.

        Raises:
            AssertionError: the process ended, or PATIENCE_S passed, before the event came.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._ended or len(self._matching(name, where, since)) >= count, PATIENCE_S)
            found = self._matching(name, where, since)
            if len(found) >= count:
                return found[count - 1]
        latest = [event for event in self.events[since:] if event["event"] != "step"][-12:]
        raise AssertionError(
            f"{self.name} {'ended' if self._ended else 'took too long'} after {len(found)} of {count} events {name!r}; "
            f"last events: {latest}; standard error: {self.errors[-2000:]!r}"
        )

    def _matching(self, name: str | tuple[str, ...], where: Callable[[Event], bool], since: int) -> list[Event]:
        names = (name,) if isinstance(name, str) else name
        check_names(*names)
        return [event for event in self.events[since:] if event["event"] in names and where(event)]

    def last_events(self, count: int = 40) -> str:
        """One line for each event, without the frequent ones."""
        events = [event for event in self.events if event["event"] not in ("step", "swarm", "progress")]
        return "\n".join(f"{self.name}: {json.dumps(event)}" for event in events[-count:])

    def mark(self) -> int:
        """The number of the next event, to pass as `since`."""
        with self._changed:
            return len(self.events)

    def wait_for_averaging(self, count: int = 1, *, since: int = 0) -> Event:
        """Wait until the peer has averaged with a partner `count` times."""
        return self.wait_for("exchange", has_averaged, since=since, count=count)

    @property
    def link(self) -> str:
        """The link that a bootstrap node has printed."""
        return str(self.wait_for("serving")["link"])

    @property
    def address(self) -> str:
        """A multiaddress of the node."""
        return str(self.wait_for("listening" if self._command == "join" else "serving")["addresses"][0])

    @property
    def peer_id(self) -> str:
        """The node's peer id."""
        return self.address.rsplit("/", 1)[1]

    @property
    def page(self) -> str:
        """URL of the node's status page."""
        return str(self.wait_for("web_page")["url"])

    @property
    def errors(self) -> str:
        """What the node has written to standard error."""
        return self._errors.read_text()

    # ---- the process

    @property
    def is_alive(self) -> bool:
        """Whether the process is running."""
        return self.process.returncode is None

    @property
    def rss_bytes(self) -> int:
        """Resident memory of the process without its children."""
        return int(psutil.Process(self.process.pid).memory_info().rss)

    def children(self) -> list[psutil.Process]:
        """The child processes: normally one p2pd."""
        found: list[psutil.Process] = psutil.Process(self.process.pid).children(recursive=True)
        return found

    def kill(self) -> None:
        """Send SIGKILL and wait for the end. Does nothing if the process has ended."""
        self.process.kill()
        self.process.wait()
        self._close()

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does, and wait for the end."""
        self.process.send_signal(signal.SIGINT)
        self.process.wait()
        self._close()

    def _close(self) -> None:
        """Read the last events of the ended process."""
        self._reader.join()
        self.process.stdout.close()
