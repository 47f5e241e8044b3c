"""Trains one task with the real `train` or with the rival, and lets the judge score the exported model."""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from llm_node.results.forgetting import GENERAL_QUESTIONS, is_correct
from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK, Command
from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import MachineMeter
from tests.delivery.judges import TransformersJudge, accuracy
from tests.delivery.tasks import Questions, name_task
from tests.model.formats.real_models import download

LITTLE_MEMORY_GIB = 2
_LAST_STEPS = 5
_LOCAL = "--output=model", "--http=127.0.0.1:0", "--no-public-relays", *NETWORK


@dataclass(frozen=True)
class FineTune:
    """What both contenders train. `epochs` of None is our default, and 3 for the rival.

    A `rank` of 0 is full fine-tuning. The rival always uses rank 16.
    """

    model: str
    task: str
    epochs: float | None = None
    has_little_memory: bool = False
    rank: int = 16

    def options(self, tasks: Path) -> list[str]:
        """The options of `train`."""
        options = [f"--model={self.model}", f"--data={tasks / self.task / 'train.jsonl'}"]
        options += [f"--lora={self.rank}"] if self.rank else []
        options += [f"--epochs={self.epochs:g}"] if self.epochs else []
        return options + [f"--memory={LITTLE_MEMORY_GIB}"] * self.has_little_memory


def ours(
    run: FineTune,
    tasks: Path,
    *options: str,
    one_thread: bool = False,
    module: str = "llm_node",
    judge: Callable[..., Figures] | None = None,
) -> Figures:
    """`train` with its defaults, but for these options. `judge` replaces `judged`. The other arguments are those of `Command`."""
    download(run.model)
    with tempfile.TemporaryDirectory(prefix="finetune-") as place:
        folder = Path(place)
        arguments = ["train", *run.options(tasks), *options, *_LOCAL]
        with (
            MachineMeter() as meter,
            Command("organiser", arguments, folder=folder, one_thread=one_thread, module=module) as train,
        ):
            meter.pids.append(train.process.pid)
            print(train.finish(), flush=True)
            ended_s = time.time()
        started, steps = train.events("training")[0], train.events("step")
        time_s = train.events("summary")[-1]["time_s"]
        return {
            "training_s": round(steps[-1]["t"] - started["t"], 1),
            "export_s": round(train.time_of("The model is in ") - train.started_s, 1),
            "end_s": round(ended_s - train.started_s, 1),
            "peak_gb": round(meter.peak_bytes / 1e9, 2),
            "steps": len(steps),
            "rate": started["lr"],
            "precision": started["precision"],
            "evaluation_fraction": round(time_s["evaluation"] / sum(time_s.values()), 3),
            "training_loss": round(statistics.fmean(step["loss"] for step in steps[-_LAST_STEPS:]), 4),
            **(judge or judged)(folder / "model", tasks / run.task, one_thread=one_thread),
        }


def tutorial(model: str) -> Figures:
    """The command of docs/start/fine-tuning.md."""
    download(model)
    data = ROOT / "docs" / "examples" / "juniper.jsonl"
    with tempfile.TemporaryDirectory(prefix="finetune-") as place:
        arguments = ["train", f"--model={model}", "--lora=16", f"--data={data}", *_LOCAL]
        with Command("organiser", arguments, folder=Path(place), one_thread=False) as train:
            print(train.finish(), flush=True)
        judge = TransformersJudge(Path(place, "model"))
        general: Questions = {question: partial(is_correct, question) for question in GENERAL_QUESTIONS}
        return {
            "export_s": round(train.time_of("The model is in ") - train.started_s, 1),
            "name": round(accuracy(judge, name_task().questions), 3),
            "general": round(accuracy(judge, general), 3),
        }


def rival(run: FineTune, tasks: Path, *, rate: float, seed: int) -> Figures:
    """The plain peft script."""
    with tempfile.TemporaryDirectory(prefix="finetune-") as output, MachineMeter() as meter:
        arguments = [download(run.model), tasks / run.task, output, f"--rate={rate}", f"--seed={seed}"]
        arguments += [f"--epochs={run.epochs or 3}", *["--in-4-bits"] * run.has_little_memory]
        started_s = time.time()
        figures = last_line_of("rival", arguments, meter)
        return {
            "training_s": figures["training_s"],
            "export_s": round(figures["exported_at_s"] - started_s, 1),
            "peak_gb": round(meter.peak_bytes / 1e9, 2),
            "steps": figures["steps"],
            "rate": rate,
            **judged(Path(output), tasks / run.task),
        }


def judged(model: Path, task: Path, *, one_thread: bool = False) -> Figures:
    """The accuracy and the loss on the task's test set."""
    return last_line_of("judge", [model, task], MachineMeter(), one_thread=one_thread)


def last_line_of(module: str, arguments: Sequence[object], meter: MachineMeter, *, one_thread: bool = False) -> Figures:
    command = [sys.executable, "-m", f"{__package__}.{module}", *map(str, arguments)]
    variables = os.environ | {"HF_HUB_OFFLINE": "1"} | ({"OMP_NUM_THREADS": "1"} if one_thread else {})
    with subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE) as process:
        meter.pids.append(process.pid)
        output = process.communicate()[0]
        meter.pids.remove(process.pid)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return dict(json.loads(output.splitlines()[-1]))
