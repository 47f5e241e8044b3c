"""Times a whole fine-tune, from the start of its process to its end, which comes after the export. See turns.py for its files.

    python -m tests.benchmarks.gpu_runs.whole_run time COMMAND ...     starts the command when it has its turn
    python -m tests.benchmarks.gpu_runs.whole_run train ...            is such a command: `llm-node train`

A command writes STEPS, with the `time.time()` at which its first step began, and that at which its last one ended.
"""

import json
import subprocess
import sys
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

from tests.benchmarks.gpu_runs.probe import run_command
from tests.benchmarks.gpu_runs.turns import GO, READY, RESULT

STEPS = "steps.json"


def _time(command: list[str]) -> None:
    Path(READY).touch()
    while not Path(GO).exists():
        time.sleep(0.05)
    began_s = time.time()
    if code := subprocess.run(command, check=False).returncode:
        sys.exit(code)
    ended_s = time.time()
    first_s, last_s = json.loads(Path(STEPS).read_text())
    figures = {"total_s": ended_s - began_s, "before_first_step_s": first_s - began_s, "after_last_s": ended_s - last_s}
    figures["export_gb"] = sum(path.stat().st_size for path in Path("export").glob("*.safetensors")) / 1e9
    Path("partial").write_text(json.dumps({name: round(value, 1) for name, value in figures.items()}))
    Path("partial").rename(RESULT)


def _train() -> None:
    times_s: list[float] = []

    def watch() -> None:
        from model.training.trainer import FullModelTrainer

        real_step = FullModelTrainer.step

        def step(*arguments: Any, **options: Any) -> Generator[None, None, Any]:
            times_s.append(time.time())
            stats = yield from real_step(*arguments, **options)
            times_s.append(time.time())
            Path(STEPS).write_text(json.dumps([times_s[0], times_s[-1]]))
            return stats

        FullModelTrainer.step = step  # type: ignore[method-assign]

    run_command(prepare=watch)


if __name__ == "__main__":
    if sys.argv[1] == "time":
        _time(sys.argv[2:])
    else:
        _train()
