"""Controls the peers of a benchmark, which are separate processes. Commands and replies are lines of JSON."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import psutil
import torch
from torch import Tensor

from tests import ROOT

_HEAD_START_S = 0.1
"""Time from sending a command to the common start. Both peers must have read the command by then."""

Json = dict[str, Any]


def read_command() -> Json:
    """Wait for the next command. Returns {} when there are no more."""
    line = sys.stdin.readline()
    return json.loads(line) if line else {}


def reply(answer: Json) -> None:
    """Answer the last command."""
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


def wait_until(at_s: float) -> None:
    """Sleep until `at_s` on the machine's monotonic clock, which is the same for all processes."""
    time.sleep(max(0.0, at_s - time.monotonic()))


def initial_weights(numel: int) -> Tensor:
    """Random weights that are equal for all peers, fp32 [numel]."""
    return torch.empty(numel).normal_(std=0.02, generator=torch.Generator().manual_seed(1))


def drift(theta: Tensor, random: torch.Generator) -> None:
    """Change the weights by half a per cent of their size, which is about as much as a round of training."""
    for chunk in theta.split(1 << 20):  # type: ignore[no-untyped-call]
        chunk.add_(torch.empty_like(chunk).normal_(std=1e-4, generator=random))


def used_cpu_s() -> float:
    """CPU time that this process and its child processes have used so far."""
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:2]) for process in (own, *own.children(recursive=True)))


class PeerProcesses:
    """The processes of all peers."""

    def __init__(self, processes: list[subprocess.Popen[str]], greetings: list[Json] | None = None) -> None:
        self._processes = processes
        self.greetings = greetings or [self._read(process) for process in processes]
        """The first reply of each process, which has its peer id and address."""

    def joined(self, other: PeerProcesses) -> PeerProcesses:
        """A `PeerProcesses` with these processes and those of `other`. They still end with their own `running` blocks."""
        return PeerProcesses(self._processes + other._processes, self.greetings + other.greetings)

    def ask(self, do: str, **options: Any) -> list[Json]:
        """Send all peers the same command, and return their answers."""
        for process in self._processes:
            self._write(process, {"do": do, **options})
        return [self._read(process) for process in self._processes]

    def ask_each(self, do: str, options: list[Json]) -> list[Json]:
        """Send all peers the same command with different options, and return their answers."""
        for process, own in zip(self._processes, options, strict=True):
            self._write(process, {"do": do, **own})
        return [self._read(process) for process in self._processes]

    def ask_together(self, do: str, **options: Any) -> list[Json]:
        """Like `ask`, but with the option `at_s`, the time at which all peers must start."""
        return self.ask(do, at_s=time.monotonic() + _HEAD_START_S, **options)

    @staticmethod
    def _write(process: subprocess.Popen[str], command: Json) -> None:
        assert process.stdin is not None
        process.stdin.write(json.dumps(command) + "\n")
        process.stdin.flush()

    @staticmethod
    def _read(process: subprocess.Popen[str]) -> Json:
        assert process.stdout is not None
        line = process.stdout.readline()
        if not line:
            raise RuntimeError("a peer of the benchmark ended; its error is above")
        answer: Json = json.loads(line)
        return answer


@contextmanager
def running(module: str, arguments: Sequence[Sequence[str]]) -> Iterator[PeerProcesses]:
    """Run one process per peer until the end of the block.

    Args:
        module: the program, a module in `tests.benchmarks`.
        arguments: the arguments of each process.
    """
    # One thread per peer, since two peers share two cores. The only warnings are from hivemind.
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "PYTHONWARNINGS": "ignore"}
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", f"tests.benchmarks.{module}", *own],
            cwd=ROOT,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Ctrl-C must not reach the peers, which end when their standard input is closed
        )
        for own in arguments
    ]
    try:
        yield PeerProcesses(processes)
    finally:
        for process in processes:
            assert process.stdin is not None
            process.stdin.close()
        for process in processes:
            try:
                process.wait(timeout=20.0)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
