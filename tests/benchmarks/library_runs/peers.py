"""The main functions of the processes. Each reports that it has joined, gets the start time, trains, and sends its result."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

from torch import Tensor

import llm_node
from tests.benchmarks.library_runs.task import BATCH_SIZE, STEP_S, Task
from tests.benchmarks.rival_hivemind import patch_hivemind

LISTEN = "/ip4/127.0.0.1/tcp/0"


@dataclass(frozen=True, slots=True, kw_only=True)
class HivemindSettings:
    """See `hivemind.Optimizer`. Its defaults are made for epochs of minutes, so all its times are shortened."""

    use_local_updates: bool
    target_batch_size: int
    lr_factor: float = 1.0


def llm_node_peer(parent: Connection, number: int, optimizer: str, link: str, folder: Path) -> None:
    """Train with `llm_node.Swarm`, with its defaults and without `lr_factor`."""
    task = Task(optimizer, seed=number)
    home = folder / f"peer-{number}"
    options = [f"--listen={LISTEN}"]
    with llm_node.Swarm(link, task.model, task.optimizer, loss=task.heldout_loss, home=home, options=options) as swarm:
        parent.send("joined")
        while not parent.poll(STEP_S):
            swarm.step(0)
        _train(parent, task, local_step=task.optimizer.step, shared_step=lambda loss: swarm.step(BATCH_SIZE, loss=loss))


def hivemind_node(parent: Connection) -> None:
    """The first node of the DHT. Like our bootstrap node, it does not train."""
    patch_hivemind()
    import hivemind

    dht = hivemind.DHT(host_maddrs=[LISTEN], start=True)
    parent.send(str(dht.get_visible_maddrs()[0]))
    parent.recv()


def hivemind_peer(parent: Connection, number: int, optimizer: str, address: str, settings: HivemindSettings) -> None:
    """Train with `hivemind.Optimizer`."""
    patch_hivemind()
    import hivemind
    from hivemind.compression import Float16Compression

    logging.disable()  # the killed peer causes many tracebacks
    task = Task(optimizer, seed=number, lr_factor=settings.lr_factor)
    shared = hivemind.Optimizer(
        dht=hivemind.DHT(initial_peers=[address], host_maddrs=[LISTEN], start=True),
        run_id="digits",
        optimizer=task.optimizer,
        batch_size_per_step=BATCH_SIZE,
        target_batch_size=settings.target_batch_size,
        use_local_updates=settings.use_local_updates,
        matchmaking_time=1.0,
        averaging_timeout=4.0,
        load_state_timeout=4.0,
        grad_compression=Float16Compression(),
        state_averaging_compression=Float16Compression(),
        averager_opts={"request_timeout": 0.5, "target_group_size": 4},
        tracker_opts={"min_refresh_period": 0.2, "default_refresh_period": 0.5, "metadata_expiration": 5.0},
    )
    parent.send("joined")
    _train(parent, task, local_step=lambda: None, shared_step=lambda loss: shared.step())


def _train(
    parent: Connection, task: Task, *, local_step: Callable[[], object], shared_step: Callable[[Tensor], object]
) -> None:
    """The time in `shared_step` is added to that of the step, so it is lost for training."""
    start_s, seconds = parent.recv()
    num_steps = 0
    shared_s = 0.0
    while (began_s := time.monotonic()) < start_s + seconds:
        loss = task.backward(fraction_done=(began_s - start_s) / seconds)
        local_step()
        time.sleep(max(began_s + STEP_S - time.monotonic(), 0.0))
        called_s = time.monotonic()
        shared_step(loss)
        shared_s += time.monotonic() - called_s
        num_steps += 1
    overhead = shared_s / (time.monotonic() - start_s)
    parent.send({"loss": task.final_loss(), "steps": num_steps, "overhead": overhead})
    parent.recv()  # stay until the others have their results
