"""A friend that exchanges real weights, but only sleeps instead of computing. So it takes no time from the one GPU.

    python -m tests.benchmarks.gpu_runs.friend LOG     joins with the link that `train` prints into this file

See turns.py for its files. It writes no result.
"""

import re
import sys
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

from tests.benchmarks.clock_runs.commands import NETWORK
from tests.benchmarks.gpu_runs.probe import run_command, train_in_turn

TOKENS_PER_S = 48_000
"""`300m` at 60 % of an RTX 4090's 165 TFLOP/s."""
_LOSS = 8.0
_NAP_S = 0.05


def _stop_computing() -> None:
    from model.evaluate import LossSum
    from model.training.device_backend import DeviceBackend
    from model.training.trainer import FullModelTrainer, StepStats

    def step(
        trainer: Any, sequences: Any, *, must_pause: Callable[[], bool], **options: Any
    ) -> Generator[None, None, StepStats]:
        tokens = sequences[:, 1:].numel()
        for _ in range(round(tokens / TOKENS_PER_S / _NAP_S)):
            time.sleep(_NAP_S)
            if must_pause():
                yield
        return StepStats(loss=_LOSS, tokens=tokens)

    FullModelTrainer.step = step  # type: ignore[method-assign, assignment]
    DeviceBackend.loss = lambda backend, batches: LossSum(_LOSS, 1)  # type: ignore[method-assign, assignment]
    train_in_turn()


def main(log: Path) -> None:
    while not (found := re.search(r"join --peer (\S+)\s", log.read_text())):
        time.sleep(0.2)
    sys.argv[1:] = "join", f"--peer={found[1]}", "--device=cpu", "--precision=fp32", "--home=home", *NETWORK
    run_command(prepare=_stop_computing)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
