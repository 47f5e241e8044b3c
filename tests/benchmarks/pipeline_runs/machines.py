"""Runs the commands of one run, and waits for their events. Any failure shows the last output of all of them."""

import contextlib
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from tests.benchmarks.clock_runs.commands import Command
from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import process_trees
from tests.net.namespaces import Namespaces

POLL_S = 1.0
STARTING_S = 180.0
_NUM_LAST_LINES = 15


class MachineGroup:
    """The commands of one run; `machine_group` makes one. Without a `network`, they use the loopback interface."""

    def __init__(self, folder: Path, *, network: Namespaces | None, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.network = network
        self.commands: list[Command] = []
        """The commands that were not killed."""
        self._stack = stack

    def start(self, name: str, *arguments: str, host: int = 0, core: int | None = None) -> Command:
        """Start a node on a host of the network."""
        address = self.network.hosts[host] if self.network else "127.0.0.1"
        prefix = [*self.network.inside(host)] if self.network else []
        if core is not None:
            prefix += ["taskset", "-c", str(core)]
        arguments += (f"--listen=/ip4/{address}/tcp/0", "--no-port-mapping")
        command = self._stack.enter_context(Command(name, arguments, folder=self.folder, prefix=prefix))
        self._stack.callback(signal_machine, command, signal.SIGKILL)  # leaving in order would take long
        self.commands.append(command)
        return command

    def kill(self, command: Command) -> None:
        self.commands.remove(command)
        signal_machine(command, signal.SIGKILL)
        command.process.wait()

    def interrupt(self) -> None:
        """Press Ctrl-C on all machines at once, and wait until they have stopped."""
        for command in self.commands:
            command.process.send_signal(signal.SIGINT)
        for command in self.commands:
            command.process.wait(STARTING_S)

    def check(self) -> None:
        """Raise RuntimeError if a command has failed."""
        for command in self.commands:
            command.output()

    def wait_for[T](self, what: str, find: Callable[[], T | None], *, limit_s: float) -> T:
        """The first true result of `find`. Raises RuntimeError after `limit_s`, or if a command fails."""
        started_s = time.monotonic()
        while not (found := find()):
            self.check()
            if time.monotonic() > started_s + limit_s:
                raise RuntimeError(f"timed out after waiting {limit_s:.0f} s for {what}")
            time.sleep(POLL_S)
        self.check()
        print(f"  waited {time.monotonic() - started_s:.0f} s for {what}", flush=True)
        return found

    def link(self) -> str:
        """The invitation link of the first command."""
        self.wait_for("the link", lambda: "join --peer" in self.commands[0].output(), limit_s=STARTING_S)
        return self.commands[0].wait_for_link()

    def events(self, name: str) -> list[Figures]:
        """The events of all commands with this name, the oldest first."""
        return sorted((event for node in self.commands for event in node.events(name)), key=lambda event: event["t"])

    def steps(self) -> list[Figures]:
        """The steps that have trained a whole model or stage 0."""
        return [step for step in self.events("step") if step["tokens"] and not step.get("stage")]

    def placement(self) -> dict[str, list[int]]:
        return {command.home.name: held_stages(command) for command in self.commands}


@contextlib.contextmanager
def machine_group(logs: Path, *, rates_mbit: Sequence[int] = ()) -> Iterator[MachineGroup]:
    """At the end of the block, all commands are killed, and their output and events are copied to the folder `logs`."""
    logs.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="machines-")))
        stack.callback(_copy_logs, folder, logs)
        network = stack.enter_context(Namespaces([rate * 10**6 for rate in rates_mbit])) if rates_mbit else None
        try:
            yield MachineGroup(folder, network=network, stack=stack)
        except Exception:
            for path in sorted(folder.glob("*.log")):
                lines = path.read_text().splitlines()[-_NUM_LAST_LINES:]
                print(f"---- {logs.name}/{path.name}", *lines, sep="\n", file=sys.stderr)
            raise


def held_stages(machine: Command) -> list[int]:
    events = machine.events("stages")
    return sorted(events[-1]["stages"]) if events else []


def signal_machine(machine: Command, number: signal.Signals) -> None:
    """Send a signal to all processes of a command."""
    if machine.is_running:
        for process in process_trees([machine.process.pid]):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def _copy_logs(folder: Path, target: Path) -> None:
    for path in folder.glob("*.log"):
        shutil.copy(path, target)
    for pattern, suffix in (("*/runs/*", ""), ("*/runs/*/peer/runs/*", "-peer")):
        for path in folder.glob(f"{pattern}/events.jsonl"):
            shutil.copy(path, target / f"{path.relative_to(folder).parts[0]}{suffix}.events.jsonl")
