"""Runs the real command, and notes the time, the real tokens and the loss of each step. See turns.py for its files.

    python -m tests.benchmarks.gpu_runs.probe SECONDS train ...

After the warm-up, it measures for this many seconds, or until the last step. With 0, it reports the losses of the whole run.
With the variable PROFILE, it then prints the slowest kernels of a step. VRAM_BYTES limits the free VRAM.
"""

import asyncio
import functools
import json
import math
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any
from unittest import mock

from tests.benchmarks.gpu_runs.turns import GO, READY, RESULT
from tests.benchmarks.results import Figures

_WARM_UP_STEPS, _WARM_UP_S = 6, 2.0
_PROFILED_STEPS = 2
_MIN_STEPS = 4
_BARE_S = 1.0
_COUNTED_EVENTS = "exchange", "heldout_loss", "checkpoint_saved", "snapshot_published"


class _Steps:
    """Each step's time is taken when it begins. A GPU lags by at most one step, both at the first and at the last."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._times_s: list[float] = []
        self._tokens: list[int] = []
        self._first: int | None = None
        self.losses: list[float] = []
        self._began_s = 0.0

    def begin(self) -> None:
        self._began_s = time.perf_counter()

    def count(self, sequences: Any) -> None:
        import torch

        is_trained = sequences[:, 1:] >= 0
        self._tokens.append(int((is_trained * torch.arange(1, sequences.shape[1])).amax(dim=1).sum()))
        self._times_s.append(now_s := time.perf_counter())
        if self._first is None and len(self._times_s) > _WARM_UP_STEPS and now_s > self._times_s[1] + _WARM_UP_S:
            self._first = len(self._times_s) - 1

    @property
    def last_tokens(self) -> int:
        return self._tokens[-1]

    def is_done(self, manifest: Any) -> bool:
        if not self._seconds or self._first is None or len(self._times_s) <= self._first + _MIN_STEPS:
            return False
        is_ending = sum(self._tokens) > 0.95 * manifest.sync.total_tokens
        return is_ending or self._times_s[-1] > self._times_s[self._first] + self._seconds

    def figures(self, trainer: Any) -> Figures:
        import torch

        from llm_node.estimate.forecast import flops_per_token
        from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate

        manifest = trainer.manifest
        recipe = trainer.backend.recipe
        estimate = MemoryEstimate(manifest, device=recipe.device, precision=recipe.precision)
        needed_bytes = estimate.needed_bytes(recipe.optimizations, micro_batch_size=recipe.micro_batch_size)
        attention_flops = 6 * manifest.model.num_layers * manifest.model.hidden_size * manifest.sequence_tokens
        tokens = self._tokens[self._first : -1]
        times_s = self._times_s[self._first :]
        speed = sum(tokens) / (times_s[-1] - times_s[0])
        return {
            "tokens_per_s": round(speed),
            "tokens_per_step": round(sum(tokens) / len(tokens)),
            "steps": len(tokens),
            "median_step_ms": round(1000 * float(torch.tensor(times_s, dtype=torch.float64).diff().median()), 1),
            "first_step_s": round(self._times_s[1] - self._began_s, 1),
            "tflops": round(
                speed * (flops_per_token(manifest) + attention_flops * (not manifest.inner.lora_rank)) / 1e12
            ),
            "vram_gib": round(torch.cuda.max_memory_reserved() / 2**30, 1),
            "estimate_gib": round(MEMORY_MARGIN * needed_bytes / 2**30, 1),
            "mode": recipe.mode,
            "events": _count_events(since_s=time.time() - (times_s[-1] - times_s[0])),
        }


def _finish(figures: Figures) -> None:
    Path("partial").write_text(json.dumps(figures))
    Path("partial").rename(RESULT)


def _count_events(*, since_s: float) -> dict[str, int]:
    """The work around the steps. Exchanges are counted by their outcome."""
    (path,) = Path("home").glob("runs/*/peer/runs/*/events.jsonl")
    events = map(json.loads, path.read_text().split("\n")[:-1])
    recent = (event for event in events if event["t"] >= since_s and event["event"] in _COUNTED_EVENTS)
    return Counter(event.get("outcome", event["event"]) for event in recent)


def _bare_step_s(step: Any, *, usual_s: float) -> float:
    """The time of a step that is repeated with nothing else between."""
    import torch

    list(step())  # a new shape is captured first
    torch.cuda.synchronize()
    began_s = time.perf_counter()
    for _ in range(num_steps := math.ceil(_BARE_S / usual_s)):
        list(step())
    torch.cuda.synchronize()
    return (time.perf_counter() - began_s) / num_steps


def _profile(step: Any) -> None:
    import torch

    torch.cuda.synchronize()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        for _ in range(_PROFILED_STEPS):
            for _ in step():
                pass
        torch.cuda.synchronize()
    kernels = sorted(profile.key_averages(), key=lambda kernel: -kernel.device_time_total)
    rows = [
        (kernel.device_time_total / 1000, kernel.count, kernel.key[:150])
        for kernel in kernels
        if kernel.device_time_total
    ]
    for time_ms, count, name in [(sum(row[0] for row in rows), sum(row[1] for row in rows), "all"), *rows[:45]]:
        print(f"{time_ms / _PROFILED_STEPS:8.2f} ms {count // _PROFILED_STEPS:6} × {name}", flush=True)


def _watch(steps: _Steps) -> None:
    import torch

    from model.training.trainer import FullModelTrainer
    from tests.gpu.real_gpu import limit_memory

    if vram_bytes := int(os.environ.get("VRAM_BYTES", "0")):
        limit_memory(torch.device("cuda", 0), vram_bytes)
    real_step = FullModelTrainer.step

    def step(trainer: Any, sequences: Any, **options: Any) -> Generator[None, None, Any]:
        steps.count(sequences)
        if steps.is_done(trainer.manifest):
            figures = steps.figures(trainer)
            again = functools.partial(real_step, trainer, sequences, **options)
            bare_s = _bare_step_s(again, usual_s=figures["median_step_ms"] / 1000)
            figures["bare_tokens_per_s"] = round(steps.last_tokens / bare_s)
            if os.environ.get("PROFILE"):
                _profile(again)
            _finish(figures)
            time.sleep(3600)
        stats = yield from real_step(trainer, sequences, **options)
        steps.losses.append(stats.loss)
        return stats

    FullModelTrainer.step = step  # type: ignore[method-assign, assignment]
    train_in_turn(on_begin=steps.begin)


def train_in_turn(*, on_begin: Callable[[], None] = lambda: None) -> None:
    """Make the peer write READY when it has loaded its model, and wait for GO."""
    from node.rounds.loop import RoundLoop

    real_run = RoundLoop.run

    async def run(rounds: Any) -> None:
        await asyncio.to_thread(_wait_for_turn)
        on_begin()
        await real_run(rounds)

    RoundLoop.run = run  # type: ignore[method-assign, assignment]


def _wait_for_turn() -> None:
    Path(READY).touch()
    while not Path(GO).exists():
        time.sleep(0.05)


def run_command(*, prepare: Callable[[], None]) -> None:
    """Run `llm-node` with `sys.argv`. It sets variables for torch, so only `prepare` may import that."""
    from llm_node.__main__ import main as llm_node
    from llm_node.cli import main as command_line

    try:
        with mock.patch.object(command_line, "_await_arguments", side_effect=prepare):
            llm_node()
    except SystemExit as end:
        if end.code:
            raise


def main() -> None:
    steps = _Steps(seconds := float(sys.argv.pop(1)))
    run_command(prepare=functools.partial(_watch, steps))
    if not seconds:
        _finish({"losses": steps.losses})


if __name__ == "__main__":
    main()
