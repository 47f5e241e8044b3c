"""Peers that fail in the middle of a forward or backward pass when their test says so.

If their order file contains `forward SIGKILL`, for example, the next of them to compute a forward pass sends itself that
signal before it can send the result. Each order is carried out once, by one peer.
"""

import contextlib
import functools
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from model.training.memory_optimizations import MemoryOptimizations
from node.pipeline.memory import StageEstimate
from node.pipeline.passes.worker import StageWorker
from protocol.run.records import StageMemory
from tests.net.process import main_with_pauses


def give_order(orders: Path, what: str, how: signal.Signals) -> None:
    """Tell one of the peers with this order file to fail in its next pass.

    Args:
        orders: the order file.
        what: forward or backward.
        how: the signal that the peer sends itself.
    """
    draft = orders.with_suffix(".draft")
    draft.write_text(f"{what} {how.name}")
    draft.replace(orders)


def _obeying(computed: Callable[..., Any], kind: str, orders: Path) -> Callable[..., Any]:
    @functools.wraps(computed)
    def run(*args: Any) -> Any:
        result = computed(*args)
        with contextlib.suppress(FileNotFoundError):
            what, how = orders.read_text().split()
            if what == kind:
                orders.unlink()  # fails if another peer was faster
                os.kill(os.getpid(), signal.Signals[how])
        return result

    return run


def faulty_main(orders: Path, stage: int) -> None:
    """`llm-node` with an order file, for `program` of `NodeProcess`. It has room only for this stage."""

    def stage_memory(self: StageEstimate, optimizations: MemoryOptimizations) -> StageMemory:
        sizes = [1 if number == stage else 2 for number in self.manifest.stages]
        return StageMemory(stage_bytes=sizes, room_bytes=1, overhead_bytes=0)

    mock.patch.object(StageEstimate, "stage_memory", stage_memory).start()
    # The speeds in tests are noise.
    mock.patch("node.pipeline.memory.StageRecipes.measure_flops", return_value=1e9).start()
    mock.patch("node.pipeline.machine.LATEST_SPEED_WEIGHT", 0.0).start()
    for kind in ("forward", "backward"):
        setattr(StageWorker, kind, _obeying(getattr(StageWorker, kind), kind, orders))
    main_with_pauses()
