"""Plays stories so that each repeats exactly.

A worker process starts with a fixed PYTHONHASHSEED, imports everything, and makes the tiny runs. It then forks once for each
story. So a story costs no start-up time, may patch anything, and leaves nothing behind for the next one.
"""

import atexit
import contextlib
import functools
import gc
import importlib
import logging
import os
import pickle
import signal
import tempfile
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass, field
from multiprocessing import get_context
from pathlib import Path
from unittest import mock

import torch

from llm_node.cli.reports.descriptions import summary_lines
from protocol.discovery import buckets, directory
from protocol.run import sites
from tests.faults import machines
from tests.faults.invariants import Referee
from tests.faults.planted import PLANTED
from tests.faults.runs import base_runs, run_of, true_loss
from tests.faults.shortcuts import save_cpu_time
from tests.faults.story import RunKind, Story, StoryRun
from tests.faults.world import StoryWorld
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm

MAX_CPU_S = 180
"""A story that takes longer is stopped. If it has a loop that never waits, it is killed after this time again."""
SITE_PATIENCE_S = 100.0
"""Instead of ten minutes, so that the wait for a site that has vanished is shorter than the time after which a run hangs."""
WORKER_ENVIRONMENT = {
    "PYTHONHASHSEED": "0",
    "TOKENIZERS_PARALLELISM": "false",
    "OPENBLAS_NUM_THREADS": "1",
    "OMP_NUM_THREADS": "1",
}


@dataclass(frozen=True, kw_only=True)
class Farewell:
    """What a peer has told its owner when it left."""

    name: str
    began_s: float
    ended_s: float
    words: str
    loss: float | None


@dataclass(frozen=True, kw_only=True)
class Played:
    """The result of a story. The times are virtual, except for `cpu_s`."""

    violations: dict[str, str]
    trace: list[str] = field(default_factory=list)
    farewells: list[Farewell] = field(default_factory=list)
    final_loss: float | None = None
    """The loss of the model which the organiser would export."""
    calm_since_s: float = 0.0
    virtual_s: float = 0.0
    cpu_s: float = 0.0


class Players:
    """The worker processes."""

    def __init__(self, pool: ProcessPoolExecutor, folder: Path) -> None:
        self._pool = pool
        self._folder = folder

    def submit(self, story: Story, *, planted: str | None = None) -> Future[Played]:
        """Begin to play a story. `planted` is a key of PLANTED."""
        with mock.patch.dict(os.environ, WORKER_ENVIRONMENT):  # this call may start a worker
            return self._pool.submit(_play_in_fork, story, planted, self._folder)

    def play(self, story: Story, *, planted: str | None = None) -> Played:
        """Like `submit`, but waits for the result."""
        return self.submit(story, planted=planted).result()


@contextlib.contextmanager
def players(num_processes: int = 1) -> Iterator[Players]:
    """Workers for the time of the block. Their files are in memory, if the system has a folder for that."""
    with (
        tempfile.TemporaryDirectory(
            prefix="faults-", dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        ) as folder,
        ProcessPoolExecutor(num_processes, mp_context=get_context("spawn")) as pool,
    ):
        yield Players(pool, Path(folder))


@functools.cache
def _prepare_worker(folder: Path) -> dict[RunKind, Run]:
    """A short run loads the modules that are only imported when they are needed."""
    torch.set_num_threads(1)
    own = Path(tempfile.mkdtemp(dir=folder))
    bases = base_runs(own)
    VirtualSwarm(run_of(StoryRun(length=2), bases), own).train("a")
    importlib.import_module("scipy.optimize")  # for the planner of stages
    save_cpu_time()
    gc.collect()
    gc.freeze()
    atexit.register(gc.unfreeze)  # otherwise Triton reports leaks
    return bases


def _play_in_fork(story: Story, planted: str | None, folder: Path) -> Played:
    bases = _prepare_worker(folder)
    with tempfile.TemporaryDirectory(dir=folder) as homes:
        result = Path(homes) / "result"
        if (child := os.fork()) == 0:
            try:
                signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S, MAX_CPU_S)
                result.write_bytes(
                    pickle.dumps(_play(story, run_of(story.run, bases), planted=planted, folder=Path(homes)))
                )
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        _, status = os.waitpid(child, 0)
        if not result.exists():
            return Played(violations={"ends/no_result": f"the simulation has ended with status {status}"})
        played: Played = pickle.loads(result.read_bytes())
        return played


def _play(story: Story, run: Run, *, planted: str | None, folder: Path) -> Played:
    gc.disable()
    loop = machines.MachineLoop()
    machines.install(loop)

    def stop(*_: object) -> None:
        signal.signal(signal.SIGPROF, signal.SIG_DFL)
        loop.stop()

    signal.signal(signal.SIGPROF, stop)
    sites.MIN_SITE_PATIENCE_S = SITE_PATIENCE_S  # type: ignore[attr-defined]
    if story.run.has_tiny_buckets:
        buckets.BUCKET_RECORDS = 2
        directory.NUM_SURVEYING_PEERS = 1
    world = StoryWorld(story, run, folder=folder, loop=loop)
    world.history.watch_weights()
    if planted is not None:
        PLANTED[planted]()
    referee = Referee(world)
    world.on_end = referee.judge_node
    logging.getLogger().addHandler(referee)

    async def judge() -> None:
        """A site that was killed during a step reads the loop's clock."""
        referee.judge_run()

    try:
        loop.run_until_complete(world.play())
    except Exception as error:
        referee.report_crash("a command", error)
    else:
        loop.run_until_complete(judge())
    model = world.organisers_model()
    return Played(
        violations=referee.violations,
        trace=world.trace,
        farewells=[
            Farewell(
                name=life.name,
                began_s=life.began_s,
                ended_s=life.ended_s,
                words=" ".join(summary_lines(life.summary)),
                loss=life.summary.heldout_loss_end,
            )
            for life in world.history.lives
            if life.summary is not None and life.ended_s is not None
        ],
        final_loss=None if model is None else true_loss(run, model),
        calm_since_s=world.calm_since_s or 0.0,
        virtual_s=loop.true_s,
        cpu_s=time.process_time(),
    )
