"""Runs the real commands on the loopback interface, and reads the figures of a run from its peers' events."""

import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import psutil

from tests import ROOT
from tests.benchmarks.results import Figures

POLL_S = 0.25
SCAN_S = 3.0
"""How often the children of a process are listed. That takes much longer than reading their CPU times."""
LEAVING_S = 60.0
"""The time that the other peers get to end after the first one."""
NETWORK = ("--listen=/ip4/127.0.0.1/tcp/0", "--no-port-mapping")


class CpuMeter:
    """The CPU time of some processes, which is sampled while they run."""

    def __init__(self) -> None:
        self.processes: list[psutil.Process] = []
        self._used_s: dict[int, float] = {}
        self._samples: list[tuple[float, float]] = []

    def sample(self) -> None:
        for process in self.processes:
            with contextlib.suppress(psutil.Error):
                self._used_s[process.pid] = sum(process.cpu_times()[:2])
        self._samples.append((time.time(), sum(self._used_s.values())))

    @property
    def total_s(self) -> float:
        return round(sum(self._used_s.values()), 1)

    def used_s(self, start_s: float, end_s: float) -> float:
        """The CPU time between two Unix times, but not before the first sample."""
        times, used_s = zip(*self._samples, strict=True)
        before, after = np.interp([start_s, end_s], times, used_s)
        return round(float(after - before), 1)


class Command:
    """A running `llm-node` command with the home `folder/name`.

    Its output is appended to `folder/name.log`, with the seconds since its start.

    Args:
        prefix: a command that replaces itself with this one, such as `taskset`.
        module: the program, or a module that changes it and then runs it.
    """

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        *,
        folder: Path,
        one_thread: bool = True,
        prefix: Sequence[str] = (),
        module: str = "llm_node",
    ) -> None:
        self.home = folder / name
        variables = {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"} | (
            {"OMP_NUM_THREADS": "1"} if one_thread else {}
        )
        self.started_s = time.time()
        self.process = subprocess.Popen(
            [*prefix, sys.executable, "-m", module, *arguments, f"--home={self.home}"],
            cwd=folder,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        )
        self.peer_cpu = CpuMeter()
        self.bootstrap_cpu = CpuMeter()
        self._next_scan_s = 0.0
        self._lines: list[tuple[float, str]] = []
        self._reader = threading.Thread(target=self._read, args=[folder / f"{name}.log"], daemon=True)
        self._reader.start()

    def _read(self, path: Path) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output, path.open("a", buffering=1) as log:
            for line in output:
                now_s = time.time()
                self._lines.append((now_s, line))
                log.write(f"{now_s - self.started_s:7.1f} {line}")

    def __enter__(self) -> Command:
        return self

    def __exit__(self, *_error: object) -> None:
        self.process.terminate()
        try:
            self.process.wait(LEAVING_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self._reader.join(LEAVING_S)

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def output(self) -> str:
        """All that the command has printed. Raises RuntimeError if it has failed."""
        if (exit_code := self.process.poll()) is not None:
            self._reader.join(LEAVING_S)
        printed = "".join(line for _, line in self._lines)
        if exit_code:
            raise RuntimeError(f"the command of {self.home.name} has failed:\n{printed[-3000:]}")
        return printed

    def finish(self) -> str:
        """Wait for the end, and return the output."""
        self.process.wait()
        return self.output()

    def wait_for_link(self) -> str:
        """The invitation link, as soon as it is printed."""
        while not (found := re.search(r"join --peer (\S+)\s", self.output())):
            time.sleep(POLL_S)
        return found[1]

    def time_of(self, text: str) -> float:
        """The Unix time at which this text was first printed. Raises RuntimeError if it was not."""
        for time_s, line in self._lines:
            if text in line:
                return time_s
        raise RuntimeError(f"the command of {self.home.name} has not printed {text!r}")

    def sample_cpu(self) -> None:
        """Note the CPU time of the peer's processes, and that of the bootstrap node that `train` starts."""
        if time.monotonic() >= self._next_scan_s:
            self._next_scan_s = time.monotonic() + SCAN_S
            with contextlib.suppress(psutil.Error):  # a process has just ended
                root = psutil.Process(self.process.pid)
                own = [root]
                bootstrap: list[psutil.Process] = []
                for child in root.children():
                    is_bootstrap = child in self.bootstrap_cpu.processes or "bootstrap" in child.cmdline()
                    (bootstrap if is_bootstrap else own).extend([child, *child.children(recursive=True)])
                self.peer_cpu.processes = own
                self.bootstrap_cpu.processes = bootstrap
        self.peer_cpu.sample()
        self.bootstrap_cpu.sample()

    def events(self, name: str) -> list[Figures]:
        """The peer's events with this name. The peer of `train` has its home inside the folder of the run."""
        paths = [*self.home.glob("runs/*/peer/runs/*/events.jsonl")] or [*self.home.glob("runs/*/events.jsonl")]
        # A running node may have written only a part of its last line.
        events = (json.loads(line) for path in paths for line in path.read_text().split("\n")[:-1])
        return [event for event in events if event["event"] == name]


def watch(peers: Sequence[Command]) -> None:
    """Sample the CPU times until the first peer has ended."""
    while peers[0].is_running:
        for peer in peers:
            peer.sample_cpu()
        time.sleep(POLL_S)


def wait_for_end(peers: Sequence[Command]) -> None:
    """Give the peers LEAVING_S to end by themselves."""
    deadline_s = time.monotonic() + LEAVING_S
    while any(peer.is_running for peer in peers) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)


def run_figures(peers: Sequence[Command]) -> Figures:
    """What the peers have trained and sent.

    `cpu_s` is the CPU time of the busiest peer from its first step to its last, and `clock_s` the wall-clock time of all steps.
    `trained_alone` is the fraction of the tokens before a second peer's first step. `steps` are those of a mean peer.
    """
    steps = {peer: found for peer in peers if (found := peer.events("step"))}
    first, *others = steps.values()
    every = [step for found in steps.values() for step in found]
    tokens = sum(step["tokens"] for step in every)
    joined_s = min((found[0]["t"] for found in others), default=first[-1]["t"])
    rounds = [found[-1]["round"] - found[0]["round"] + 1 for found in steps.values()]
    outcomes = Counter(event["outcome"] for peer in peers for event in peer.events("exchange"))
    sent = [event["sent_bytes"] for peer in peers for event in peer.events("summary")]
    return {
        "peers": len(steps),
        "tokens": tokens,
        "cpu_s": max(peer.peer_cpu.used_s(found[0]["t"], found[-1]["t"]) for peer, found in steps.items()),
        "clock_s": round(max(step["t"] for step in every) - min(step["t"] for step in every), 1),
        "steps": round(len(every) / len(steps)),
        "batch_tokens": round(tokens / len(every)),
        "rounds": max(rounds),
        "steps_per_round": round(len(every) / sum(rounds), 1),
        "trained_alone": round(sum(step["tokens"] for step in first if step["t"] <= joined_s) / tokens, 3),
        "exchanges": dict(outcomes),
        "failed_exchanges": outcomes.total() - outcomes["averaged"] - outcomes["clipped"] - outcomes["alone"],
        "bytes_per_peer": round(statistics.fmean(sent or [0])),
    }
