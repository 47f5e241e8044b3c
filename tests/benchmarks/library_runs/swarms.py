"""Starts the processes of one row, kills one half-way, and collects the results."""

import contextlib
import json
import math
import multiprocessing
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import psutil

import llm_node
from llm_node.api.command import command_line
from tests.benchmarks.library_runs import peers
from tests.benchmarks.library_runs.task import STEP_S, Task

NUM_PEERS = 4
ROUND_S = 2.0
_PATIENCE_S = 90.0
_LATE_S = 20.0
"""A process that has no result this long after the end is stuck."""
FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["torch._dynamo", "sklearn.datasets", peers.__name__])

Row = dict[str, float]


def alone(optimizer: str, seconds: float) -> Row:
    """The mean of three seeds. Nothing delays a process alone, so it takes its steps without the sleeps."""
    num_steps = round(seconds / STEP_S)
    losses = []
    for seed in range(3):
        task = Task(optimizer, seed=seed)
        for step in range(num_steps):
            task.backward(fraction_done=step / num_steps)
            task.optimizer.step()
        losses.append(task.final_loss())
    return {"loss": statistics.fmean(losses), "steps": num_steps, "overhead": 0.0, "bytes_per_peer": 0}


def with_llm_node(optimizer: str, seconds: float) -> Row:
    """A bootstrap node and four scripts."""
    with tempfile.TemporaryDirectory(prefix="library-") as name, contextlib.ExitStack() as cleanup:
        folder = Path(name)
        home = folder / "bootstrap"
        model = Task(optimizer, seed=0).model
        manifest = llm_node.create_run(
            model, folder / "run.toml", settings={"sync.planned_round_s": ROUND_S}, home=home
        )
        line = command_line("bootstrap", str(manifest), f"--home={home}", f"--listen={peers.LISTEN}", "--events")
        output = folder / "events"
        node = cleanup.enter_context(subprocess.Popen(line, stdout=cleanup.enter_context(output.open("w"))))
        cleanup.callback(_kill, node.pid)
        while not (serving := [line for line in output.read_text().split("\n")[:-1] if '"link"' in line]):
            assert node.poll() is None, "the bootstrap node has failed"
            time.sleep(0.1)
        return _run(peers.llm_node_peer, (optimizer, json.loads(serving[0])["link"], folder), seconds)


def with_hivemind(optimizer: str, seconds: float, settings: peers.HivemindSettings) -> Row:
    """A node of the DHT and four scripts."""
    with forked(peers.hivemind_node) as (_, node):
        assert node.poll(_PATIENCE_S)
        return _run(peers.hivemind_peer, (optimizer, node.recv(), settings), seconds)


def _run(main: Callable[..., None], arguments: tuple[object, ...], seconds: float) -> Row:
    with contextlib.ExitStack() as cleanup:
        started = [cleanup.enter_context(forked(main, number, *arguments)) for number in range(NUM_PEERS)]
        for _, connection in started:
            assert connection.poll(_PATIENCE_S), "a peer could not join"
            connection.recv()
        start_s = time.monotonic()
        bytes_before = _loopback_bytes()
        for _, connection in started:
            connection.send((start_s, seconds))
        time.sleep(seconds / 2)
        _kill(started.pop()[0])
        time.sleep(max(start_s + seconds - time.monotonic(), 0.0))
        num_bytes = _loopback_bytes() - bytes_before
        results = []
        for _, connection in started:
            with contextlib.suppress(EOFError):  # it has crashed
                if connection.poll(max(start_s + seconds + _LATE_S - time.monotonic(), 0.0)):
                    results.append(connection.recv())
    if not results:
        return {"loss": math.inf, "num_finished": 0}
    row = {name: statistics.fmean(result[name] for result in results) for name in results[0]}
    return row | {"bytes_per_peer": num_bytes // NUM_PEERS, "num_finished": len(results)}


@contextlib.contextmanager
def forked(main: Callable[..., None], *arguments: object) -> Iterator[tuple[int, Connection]]:
    """Run `main` with one end of a pipe in a new process, and kill that after the block. Gives its id and the other end."""
    ours, theirs = FORKS.Pipe()
    process = FORKS.Process(target=main, args=(theirs, *arguments))
    process.start()
    theirs.close()
    assert process.pid is not None
    try:
        yield process.pid, ours
    finally:
        if process.is_alive():
            _kill(process.pid)
        process.join()


def _kill(pid: int) -> None:
    """Like a power cut: the process and all its children end at once."""
    with contextlib.suppress(psutil.NoSuchProcess):
        root = psutil.Process(pid)
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


def _loopback_bytes() -> int:
    counters = psutil.net_io_counters(pernic=True)
    return int((counters.get("lo") or counters["lo0"]).bytes_sent)
