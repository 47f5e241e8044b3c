"""Compares the defaults of `train` with other learning rates and precisions. Nothing is timed, so each run has one thread."""

from functools import partial
from pathlib import Path

from tests.benchmarks.finetune_runs import widened_matmuls
from tests.benchmarks.finetune_runs.contenders import FineTune, ours
from tests.benchmarks.results import Figures

LOW_RATE = 2e-4
"""At this rate, an adapter's output is so small that bf16 would lose it if it were added to a rounded product."""
_UNTIMED = "steps", "rate", "precision", "training_loss", "accuracy", "loss"


def rates(run: FineTune, tasks: Path, *, batch_size: int | None = None) -> Figures:
    """Runs with the default rate, half of it and twice it. `excess` is how much the default's loss exceeds the best one."""
    options = [f"--set=inner.step_sequences={batch_size}"] if batch_size else []
    train = partial(_untimed, run, tasks, "--seed=0", *options)
    runs = {"default": train()}
    for name, factor in {"half": 0.5, "twice": 2}.items():
        runs[name] = train(f"--set=inner.lr={factor * runs['default']['rate']:g}")
    return runs | {"excess": round(runs["default"]["loss"] / min(run["loss"] for run in runs.values()) - 1, 3)}


def precisions(run: FineTune, tasks: Path) -> Figures:
    """Runs with LOW_RATE in each precision. A second seed in fp32 shows how much the losses vary."""
    train = partial(_untimed, run, tasks, f"--set=inner.lr={LOW_RATE}")
    return {
        "bf16": train("--precision=bf16", "--seed=0", module=widened_matmuls.__name__),
        "int8": train("--precision=int8", "--seed=0"),
        "fp32": train("--precision=fp32", "--seed=0"),
        "other_seed": train("--precision=fp32", "--seed=1"),
    }


def _untimed(run: FineTune, tasks: Path, *options: str, module: str = "llm_node") -> Figures:
    figures = ours(run, tasks, *options, one_thread=True, module=module)
    print(run, *options, figures, flush=True)
    return {name: figures[name] for name in _UNTIMED}
