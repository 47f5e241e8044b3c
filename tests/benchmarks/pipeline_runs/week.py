"""A week of four machines that stop every night, in virtual time. scale_model.py says what is scaled.

Each machine starts between 7 and 9 o'clock, and is stopped with Ctrl-C between 22 and 24 o'clock. The first one also runs the
bootstrap node, on the same uplink. The run has the tokens for its days at PLANNED_FRACTION of the uplink's limit.

A real week has millions of passes, so the calendar is compressed. Steps are not, so a day has COMPRESSION times fewer of them.
Whatever a stop or a start costs in steps or seconds therefore weighs that many times more than in the real run.
"""

import asyncio
import functools
import gc
import itertools
import logging
import random
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any, TextIO

import torch

from node.computing.compute import Compute
from protocol.wire.messages import write_bulk
from protocol.wire.transport import Stream
from tests.benchmarks.pipeline_runs.scale_model import ScaledGpu, ScaleModel, SharedUplink
from tests.benchmarks.results import Figures
from tests.faults import machines
from tests.faults.invariants import Referee
from tests.faults.shortcuts import save_cpu_time
from tests.faults.story import ORGANISER_NAME, Story, StoryPeer, StoryRun
from tests.faults.world import StoryWorld

NUM_DAYS = 7
COMPRESSION = 100.0
NAMES = "abcd"
MORNING_HOURS = (0.0, 2.0)
EVENING_HOURS = (15.0, 17.0)
"""The hours of morning and evening count from 7 o'clock."""
COMMON_HOURS = 13.8
"""The mean time between the last start and the first stop."""
PLANNED_FRACTION = 0.75


def play_week(logs: Path) -> Figures:
    """Play it in a process of its own, and write its trace to the folder `logs`."""
    logs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        return pool.submit(_play, Path(folder), logs).result()


def _play(folder: Path, logs: Path) -> Figures:
    torch.set_num_threads(1)
    scale = ScaleModel(folder, compression=COMPRESSION)
    scale.install()
    save_cpu_time()
    world = _WeekWorld(scale, folder=folder)
    machines.install(world.loop)
    machines.replace_everywhere(write_bulk, functools.partial(world.send, write_bulk))
    world.history.watch_weights()
    referee = Referee(world)
    world.on_end = referee.judge_node
    logging.getLogger().addHandler(referee)
    gc.freeze()
    with (logs / "trace.log").open("w", buffering=1) as world.log:
        world.loop.run_until_complete(world.play())
        referee.judge_run()
    return world.figures() | {"violations": referee.violations, "cpu_s": round(time.process_time())}


class _WeekWorld(StoryWorld):
    log: TextIO

    def __init__(self, scale: ScaleModel, *, folder: Path) -> None:
        self._scale = scale
        self._hour_s = 3600 / scale.compression
        run = scale.run(
            real_tokens=PLANNED_FRACTION * scale.limit_tokens_per_s * NUM_DAYS * COMMON_HOURS * self._hour_s
        )
        story = Story(run=StoryRun(kind="stages"), peers=dict.fromkeys(NAMES, StoryPeer(step_s=0.0)), actions=[])
        super().__init__(story, run, folder=folder, loop=machines.MachineLoop())
        self._uplinks = {name: SharedUplink(scale.uplink_bytes_per_s) for name in NAMES}
        self._uplinks[ORGANISER_NAME] = self._uplinks[NAMES[0]]

    async def play(self) -> None:
        """A run that has not ended after twice its days is given up."""
        self._owners = [asyncio.create_task(self._keep_hours(name)) for name in NAMES]
        while self.loop.true_s < (2 * NUM_DAYS + 1) * 24 * self._hour_s:
            await asyncio.sleep(5.0)
            if self.control.has_ended and not self.peers_running:
                return

    async def _keep_hours(self, name: str) -> None:
        dice = random.Random(name)
        nodes = [name, ORGANISER_NAME] if name == NAMES[0] else [name]
        for day in itertools.count():
            for action, hours in (("start", MORNING_HOURS), ("stop", EVENING_HOURS)):
                await asyncio.sleep((24 * day + dice.uniform(*hours)) * self._hour_s - self.loop.true_s)
                for node in nodes:
                    await self._act((action, node))

    def note(self, text: str) -> None:
        print(f"{self.loop.true_s:7.1f} {text}", file=self.log)

    def _compute(self, name: str) -> Compute:
        return ScaledGpu(self._scale)

    async def send(self, original: Callable[..., Any], stream: Stream, data: memoryview, **options: Any) -> None:
        """Replaces `write_bulk`."""
        process = machines.PROCESS.get()
        assert process is not None
        uplink = self._uplinks[process.machine.name]
        receiver = self._machine_of.get(getattr(stream, "_outer", stream).peer, process.machine)
        if self._uplinks[receiver.name] is not uplink:
            await uplink.send(memoryview(data).nbytes)
        await original(stream, data, **options)

    def figures(self) -> Figures:
        """The speed counts from each day's first step to its last. A step is lost if the exported model lacks it."""
        scale = self._scale
        steps = self.history.steps
        first = [step for step in steps if step.stage == 0]
        days = [list(some) for _, some in itertools.groupby(first, lambda step: step.at_s // (24 * self._hour_s))]
        running_s = sum(day[-1].at_s - day[0].at_s for day in days)
        tokens_per_s = sum(step.tokens for day in days for step in day[1:]) / scale.token_ratio / max(running_s, 1.0)
        kept = self.history.steps_in(self.organisers_model() or {})
        num_kept = Counter(steps[number].stage for numbers in kept for number in numbers)
        num_taken = Counter(step.stage for step in steps)
        return {
            "ends": self.control.has_ended,
            "lost_fraction": round(max((1 - num_kept[stage] / num for stage, num in num_taken.items()), default=1), 4),
            "of_uplink_limit": round(tokens_per_s / scale.limit_tokens_per_s, 3),
            "tokens_per_s": round(tokens_per_s),
            "of_length": round(min(map(self.history.tokens_of, kept), default=0) / self.manifest.sync.total_tokens, 3),
            "days": round(self.loop.true_s / (24 * self._hour_s), 2),
            "running_hours": round(running_s / self._hour_s, 1),
            "steps": len(first),
            "backups_per_stage": round(self._num_events["stage_backed_up"] / len(self.manifest.stages), 1),
            "approvals": self._num_events["approved"],
            "compression": scale.compression,
            "snapshot_hours": round(scale.real.sync.snapshot_interval_s / 3600, 1),
            "pipeline": scale.real.pipeline.model_dump(),
        }
