"""Writes the run's curves to TensorBoard and Weights & Biases at each heartbeat."""

import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from bootstrap.status.curves import CurveNews, CurveReader
from bootstrap.status.wandb_log import WandbLog
from node.status.status_node import StatusNode


@contextlib.asynccontextmanager
async def writing_curves(
    node: StatusNode, *, tensorboard: Path | None, wandb: str | None, folder: Path
) -> AsyncIterator[None]:
    """Give the same values to the folder `tensorboard` and to the project `wandb`, each unless it is None."""
    manifest = node.facts.manifest
    reader = CurveReader(manifest, written=node.saved_history or node.facts.control)
    writers: list[Callable[[CurveNews], None]] = []

    async def write_curves() -> None:
        if writers:
            status = node.status()
            news = reader.read(status.swarm, node.facts.control.approved, status.curve)
            for write in writers:
                write(news)

    async with contextlib.AsyncExitStack() as stack:
        if tensorboard is not None:
            from bootstrap.status.tensorboard_log import TensorBoardLog  # needs an optional package

            writers.append(TensorBoardLog(tensorboard, manifest, events=node.events).write)
        if wandb is not None:
            log = WandbLog(wandb, manifest, folder=folder, events=node.events, history=node.facts.control)
            await stack.enter_async_context(log.sending())
            writers.append(log.write)
        stack.push_async_callback(write_curves)  # the final model may have been approved since the last heartbeat
        await stack.enter_async_context(node.on_heartbeats([write_curves]))
        yield
