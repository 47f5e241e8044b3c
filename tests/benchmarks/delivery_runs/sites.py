"""The `sites` rows: three sites with different labels, speeds of 16 : 4 : 1 and tenfold data sizes train adapters.

The speeds come from `--duty`. The slowest site joins late. `worst_accuracy` is that of the export on new requests with the
labels of the worst site. `pooled_worst_accuracy` is the same for one peer that has trained all the data.
`slow_time_s` says where the time of the slowest site has gone.
"""

import time
from dataclasses import dataclass
from pathlib import Path

from tests.benchmarks.delivery_runs.commands import NETWORK, Commands
from tests.benchmarks.delivery_runs.judges import TransformersJudge, accuracy
from tests.benchmarks.delivery_runs.tasks import Task, pretraining_conversations, site_tasks, write_conversations
from tests.benchmarks.results import Figures

MAX_ACCURACY_GAP = 0.1
MIN_POOLED_ACCURACY = 0.8
"""With less, the comparison would show nothing."""
DUTIES = {"medium": 25, "slow": 6}
LATE_STEPS = 5
"""The slowest site is started after this many steps of the medium one."""
_DEPARTMENTS = "furniture", "lighting", "library", "office", "kitchen", "clothing"
_CLERKS = "Anna", "Ben", "Clara", "David", "Eva", "Frank"
_SMALL_OPTIONS = "--epochs=6", "--set=inner.lr=4e-3"
"""With the defaults, the small base does not learn these labels on one peer either."""


@dataclass(frozen=True)
class SitesRow:
    """`num_examples` are those of the fast, the medium and the slow site."""

    model: str
    num_examples: tuple[int, int, int]
    labels: tuple[str, ...]
    options: tuple[str, ...] = ()


SITES_ROWS = {
    "sites": SitesRow("real", (300, 100, 30), _DEPARTMENTS),
    "sites_fast_large": SitesRow("decoder", (600, 200, 60), _CLERKS, _SMALL_OPTIONS),
    "sites_slow_large": SitesRow("decoder", (60, 200, 600), _CLERKS, _SMALL_OPTIONS),
}


def check_sites(row: SitesRow, *, model: str, folder: Path) -> Figures:
    """The figures and `problems` of a row. `folder` must be empty."""
    tasks = site_tasks(row.labels, row.num_examples)
    train = ["train", f"--model={model}", "--lora=16", *row.options, "--threads=1", "--http=127.0.0.1:0", *NETWORK]
    started_s = time.monotonic()
    try:
        with Commands(folder, patience_s=7200.0) as commands:
            summary = _train_apart(commands, tasks, train=train)
            seconds = round(time.monotonic() - started_s)
            slow_time_s = commands.events_in("slow", "summary")[-1]["time_s"]
            write_conversations(folder / "all.jsonl", (example for task in tasks for example in task.conversations))
            commands.start("pooled", [*train, "--data=all.jsonl", "--home=alone", "--output=pooled"])
            commands.finish("pooled")
    except AssertionError as error:
        return {"problems": [str(error)]}
    apart, pooled = (_accuracies(folder / export, tasks) for export in ("merged", "pooled"))
    passed = {
        "a site is clearly worse off than with pooled data": min(apart) >= round(min(pooled) - MAX_ACCURACY_GAP, 3),
        "the pooled data is not learnt": min(pooled) >= MIN_POOLED_ACCURACY,
        "the summary lacks a site": all(f"Site {name}:" in summary for name in DUTIES),
        "the summary warns of a site": "warning: Site" not in summary,
    }
    return {
        "worst_accuracy": min(apart),
        "pooled_worst_accuracy": min(pooled),
        "accuracies": apart,
        "pooled_accuracies": pooled,
        "problems": [problem for problem, has_passed in passed.items() if not has_passed],
        "seconds": seconds,
        "slow_time_s": slow_time_s,
    }


def _train_apart(commands: Commands, tasks: list[Task], *, train: list[str]) -> str:
    """Returns what the organiser's command has printed."""
    write_conversations(commands.folder / "public.jsonl", pretraining_conversations()[:20])
    for name, task in zip(["fast", *DUTIES], tasks, strict=True):
        write_conversations(commands.folder / f"{name}.jsonl", task.conversations)
    local = "--data=local", "--own-data=fast.jsonl", "--heldout=public.jsonl"
    commands.start("fast", [*train, *local, "--home=organiser", "--output=merged"])
    for name, duty in DUTIES.items():
        join = commands.join_arguments(name, host="fast")
        commands.start(name, [*join, f"--name={name}", f"--data={name}.jsonl", f"--duty={duty}"])
        commands.wait(lambda: len(commands.events_in("medium", "step")) >= LATE_STEPS, "fast")
    for name in ["fast", *DUTIES]:
        commands.finish(name)
    return commands.log("fast")


def _accuracies(export: Path, tasks: list[Task]) -> list[float]:
    judge = TransformersJudge(export)
    return [round(accuracy(judge, task.questions), 3) for task in tasks]
