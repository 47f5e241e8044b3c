"""`llm-node` with steps that really train, and then wait until a GPU of a given speed would have finished.

    PACED_TOKENS_PER_S=750000 python -m tests.benchmarks.clock_runs.paced train ...

So several peers can share one fast GPU, and each has the speed of a GPU of its own.
"""

import os
import time
from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Any

from tests.benchmarks.gpu_runs.probe import run_command

VARIABLE = "PACED_TOKENS_PER_S"
_NAP_S = 0.05


def wait_until(end_s: float, must_pause: Callable[[], bool]) -> Generator[None]:
    """Sleep until this `time.monotonic()`. Like a real step, this yields for the peer's other work, which delays its end."""
    while (left_s := end_s - time.monotonic()) > 0:
        time.sleep(min(left_s, _NAP_S))
        if left_s > _NAP_S and must_pause():
            paused_s = time.monotonic()
            yield
            end_s += time.monotonic() - paused_s


def _pace_steps() -> None:
    from model.training.trainer import FullModelTrainer, StepStats

    real_step: Any = FullModelTrainer.step
    tokens_per_s = float(os.environ[VARIABLE])

    def step(trainer: Any, sequences: Any, *, must_pause: Any, **options: Any) -> Generator[None, None, StepStats]:
        end_s = time.monotonic() + sequences[:, 1:].numel() / tokens_per_s
        stats: StepStats = yield from real_step(trainer, sequences, **options | {"waits": True})
        yield from wait_until(end_s, must_pause)
        return replace(stats, device_s=0.0)

    FullModelTrainer.step = step  # type: ignore[method-assign, assignment]


if __name__ == "__main__":
    run_command(prepare=_pace_steps)
