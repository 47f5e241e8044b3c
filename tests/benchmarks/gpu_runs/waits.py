"""Counts on the emulated GPU what an exchange and a checkpoint of `10m` cost the compute thread, with and without staging.

    waits, waited_mb    the times that the thread waits for the GPU, and the copies for which it waits
    queued_mb           the copies that it only queues
    busy_ms             its CPU time. The emulator also copies on that thread, which a real GPU does not

The time in which a driver pins memory is not counted. This needs a process of its own, because the emulated GPU cannot be removed.
"""

import asyncio
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import torch

from averaging.rule.slice import RemoteUpdate
from bootstrap.creation.new_run import planned_run, with_initial_state
from model.training.recipe import Recipe
from node.checkpoints.own_checkpoints import Checkpoints
from node.computing.compute import ThreadCompute
from node.events import EventLog
from protocol.run.run_facts import RunFacts
from tests.benchmarks.results import Figures
from tests.gpu.emulated.install import install
from tests.gpu.emulated.meter import Activity, Recorder
from tests.gpu.emulated.spec import KIND, GpuSpec
from tests.node.learners.learners import device_learner, learner_with
from tests.node.pipeline.records import peer_id

MODEL = "10m"
_ROUNDS = 2


def count_waits() -> Figures:
    """The figures of the last round, in which nothing is done for the first time."""
    recorder = install(GpuSpec())
    return {name: asyncio.run(_rounds(recorder, stages=name == "staged")) for name in ("staged", "without_spare_ram")}


async def _rounds(recorder: Recorder, *, stages: bool) -> Figures:
    manifest = with_initial_state(planned_run(MODEL))
    recipe = Recipe(device=torch.device(KIND, 0))
    no_text = torch.zeros(0, dtype=torch.uint16).numpy()
    learner = learner_with(device_learner(manifest, heldout=no_text, recipe=recipe).trainer, compute := ThreadCompute())
    compute.uses_spare_ram = stages
    run = compute.run_beside_steps if learner.state.can_stage() else compute.run

    async def exchange() -> None:
        """The partner has the same weights, so no loss check is needed."""
        own = await run(learner.state.end_round, learner.state.round + 1)
        payload = memoryview(bytearray(own.payload))
        update = RemoteUpdate(peer=peer_id(1), round=own.round, tokens=own.tokens, payload=payload)
        outcome = await run(learner.state.apply, own, [update])
        assert outcome.kind == "averaged", outcome

    for _ in range(_ROUNDS):
        list(learner.train(torch.randint(manifest.model.vocab_size, (1, 17))))
        figures = {"exchange": await _counted(exchange, recorder, compute)}
    with tempfile.TemporaryDirectory(prefix="gpu-") as folder:
        checkpoints = Checkpoints(Path(folder), facts=RunFacts(manifest), compute=compute, events=EventLog())
        figures["checkpoint"] = await _counted(lambda: checkpoints.save(learner.state), recorder, compute)
    return figures


async def _counted(work: Callable[[], Awaitable[Any]], recorder: Recorder, compute: ThreadCompute) -> Figures:
    counts = Counter[str]()

    def observe(activity: Activity) -> None:
        if not threading.current_thread().name.startswith("compute"):
            return
        if activity.kind in ("to_host", "to_device"):
            counts["last"] = activity.result.nbytes
            counts["copied"] += activity.result.nbytes
        elif activity.kind == "sync":
            counts["waits"] += 1
            counts["waited"] += counts["last"] * activity.name.startswith("copy")

    began_s = await compute.run(time.thread_time)
    recorder.observers.append(observe)
    await work()
    recorder.observers.remove(observe)
    return {
        "waits": counts["waits"],
        "waited_mb": round(counts["waited"] / 1e6, 1),
        "queued_mb": round((counts["copied"] - counts["waited"]) / 1e6, 1),
        "busy_ms": round(1000 * (await compute.run(time.thread_time) - began_s)),
    }
