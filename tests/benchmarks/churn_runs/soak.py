"""Do memory and disk stay level while four real machines train for an hour?

Half-way, the machine with stage 0 is killed, and started again two minutes later. Then all processes of another machine
are stopped for four minutes, as in a laptop that sleeps. Each machine computes a tenth of the time, so other programs may run.

    memory_mb, disk_mb   of the `bootstrap` node, and of all `machines` together, because stages move between them: the medians
                         of the second and of the last quarter. Memory is anonymous memory. The disk lacks what grows by design,
                         up to a fixed limit: the event logs, and the checkpoints that the bootstrap node keeps (`kept_mb`).
    grown, is_level      the figures that have grown by more than a tenth; whether there are none. A disk may also
                         gain one copy of the weights, which the bootstrap node collects before it approves them.
    stages               of each machine, at the end of these two quarters
    longest_pause_s      between two steps of the swarm
    has_recovered        whether each of the two machines has trained again
    losses               of the checkpoints that the bootstrap node has approved
    is_approved          whether the run has ended with an approved model
"""

import json
import signal
import statistics
import subprocess
import time
from collections.abc import Sequence
from itertools import pairwise

from bootstrap.saved_run import has_ended
from model.architectures.presets import PRESETS
from node.checkpoints.approved import read_approved
from node.storage.home import Home, kept_manifest
from protocol.deadlines import DAY_S
from tests import ROOT
from tests.benchmarks.clock_runs.commands import Command
from tests.benchmarks.pipeline_runs.machines import STARTING_S, MachineGroup, held_stages, machine_group, signal_machine
from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import tree_bytes

MODEL = "3m"
RUN_S = 3600.0
LOGS = ROOT / "build" / "churn" / "soak"
NUM_MACHINES = 4
NUM_SAMPLES = 120
KILL_AT, RESTART_AT, SLEEP_AT, WAKE_AT = 60, 64, 72, 80
"""In samples. All are in the third quarter, which is not compared."""
LEVEL_FACTOR = 1.1
STUCK_S = 600.0
ENDING_S = 1200.0
"""The run's time does not count while a stage is missing, and lost training is repeated."""


class SoakRun:
    """Starts the run in the file run.toml. Each sample is appended to a file in LOGS."""

    def __init__(self, group: MachineGroup) -> None:
        self._group = group
        self._path = LOGS / "samples.jsonl"
        self._interval_s = RUN_S / NUM_SAMPLES
        self._bootstrap = group.start("bootstrap", "bootstrap", "run.toml", "--share-secrets", "--http=127.0.0.1:0")
        self._join = "join", f"--peer={group.link()}", "--threads=1", "--duty=10"
        for number in range(NUM_MACHINES):
            group.start(f"machine-{number}", *self._join)
        self._started_s: float = group.wait_for("the first step", group.steps, limit_s=STARTING_S + STUCK_S)[0]["t"]
        self._last_step_s = self._started_s
        self._returned_s: dict[Command, float] = {}
        self.samples: list[Figures] = []
        self._path.write_text("")

    def train(self) -> None:
        """Take all samples, with the kill and the sleep between them."""
        group = self._group
        self._sample_until(KILL_AT)
        killed = max(group.commands[1:], key=lambda machine: 0 in held_stages(machine))
        print(f"{killed.home.name} is killed", flush=True)
        group.kill(killed)
        self._sample_until(RESTART_AT)
        others = group.commands[1:]
        self._returned_s[group.start(killed.home.name, *self._join)] = time.time()
        self._sample_until(SLEEP_AT)
        sleeper = max(others, key=lambda machine: len(held_stages(machine)))
        print(f"{sleeper.home.name} sleeps", flush=True)
        signal_machine(sleeper, signal.SIGSTOP)
        self._sample_until(WAKE_AT)
        signal_machine(sleeper, signal.SIGCONT)
        self._returned_s[sleeper] = time.time()
        self._sample_until(NUM_SAMPLES)

    def _sample_until(self, num_samples: int) -> None:
        group = self._group
        while len(self.samples) < num_samples:
            time.sleep(max(0.0, self._started_s + len(self.samples) * self._interval_s - time.time()))
            group.check()
            self._last_step_s = max([self._last_step_s, *(step["t"] for step in group.steps())])
            if time.time() > self._last_step_s + STUCK_S:
                raise RuntimeError(f"there was no step for {STUCK_S:.0f} s")
            self.samples.append(sample := self._sample())
            with self._path.open("a") as file:
                file.write(json.dumps(sample) + "\n")

    def _sample(self) -> Figures:
        kept = read_approved(Home.at(self._bootstrap.home).runs()[-1])
        kept_blobs = [part.root for checkpoint in kept for part in checkpoint.approved.parts]
        machines = self._group.commands[1:]
        return {
            "seconds": round(time.time() - self._started_s),
            "stages": {machine.home.name: held_stages(machine) for machine in machines},
            "memory_mb": {"bootstrap": _memory_mb(self._bootstrap), "machines": sum(map(_memory_mb, machines))},
            "disk_mb": {"bootstrap": _disk_mb(self._bootstrap, kept_blobs), "machines": sum(map(_disk_mb, machines))},
            "kept_mb": {"bootstrap": sum(checkpoint.size_bytes for checkpoint in kept) / 1e6},
        }

    def end(self) -> Figures:
        """Wait until the machines have ended by themselves."""
        group = self._group
        group.wait_for("the end", lambda: not any(node.is_running for node in group.commands[1:]), limit_s=ENDING_S)
        home = Home.at(self._bootstrap.home)
        steps = group.steps()
        return {
            "seconds": round(time.time() - self._started_s),
            "tokens": sum(step["tokens"] for step in steps),
            "longest_pause_s": round(max(after["t"] - before["t"] for before, after in pairwise(steps))),
            "has_recovered": {
                # The step that was interrupted by the sleep does not count.
                machine.home.name: any(
                    step["tokens"] and step["t"] > returned_s + self._interval_s for step in machine.events("step")
                )
                for machine, returned_s in self._returned_s.items()
            },
            "losses": [round(event["loss"], 3) for event in self._bootstrap.events("approved")],
            "is_approved": has_ended(home, kept_manifest(home.runs()[-1]).manifest),
        }


def _memory_mb(node: Command) -> float:
    return tree_bytes(node.process.pid) / 1e6


def _disk_mb(node: Command, excluded_blobs: Sequence[str] = ()) -> float:
    options = [f"--exclude={prefix}*" for prefix in ("events.", *excluded_blobs)]
    # If a file is missing, du fails, but still prints the total.
    printed = subprocess.run(["du", "-skc", *options, node.home], capture_output=True, check=False).stdout
    return 1024 * int(printed.split()[0]) / 1e6


def growth(samples: Sequence[Figures]) -> Figures:
    """Compare the second quarter with the last one."""
    size = len(samples) // 4
    quarters = samples[size : 2 * size], samples[-size:]
    medians = {
        field: {
            name: [round(statistics.median(sample[field][name] for sample in quarter), 1) for quarter in quarters]
            for name in samples[0][field]
        }
        for field in ("memory_mb", "disk_mb", "kept_mb")
    }
    grown = [
        f"{field} of {name}"
        for field, allowed_mb in (("memory_mb", 0.0), ("disk_mb", 4e-6 * PRESETS[MODEL].num_parameters))
        for name, (before, after) in medians[field].items()
        if after > LEVEL_FACTOR * before + allowed_mb
    ]
    return {**medians, "grown": grown, "is_level": not grown, "stages": [quarter[-1]["stages"] for quarter in quarters]}


def measure() -> Figures:
    options = f"--model={MODEL}", "--stages=6", "--data=stdlib", f"--days={RUN_S / DAY_S}"
    with machine_group(LOGS) as group:
        with Command("bootstrap", ["init", "run.toml", *options], folder=group.folder) as init:
            init.finish()
        run = SoakRun(group)
        run.train()
        print(levels := growth(run.samples), flush=True)  # in case the end fails
        return levels | run.end()
