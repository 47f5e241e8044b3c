"""Three sites with different labels, speeds of 16 : 4 : 1 and tenfold data sizes train adapters.

The speeds come from `--duty`. The slowest site joins late. The export's accuracy on new requests with the labels of
the worst site is compared with that of one peer that has trained all the data. The rules for sites were tuned on these tasks.
"""

from dataclasses import dataclass
from pathlib import Path

from tests.delivery.commands import NETWORK, Commands
from tests.delivery.judges import TransformersJudge, accuracy
from tests.delivery.tasks import Task, pretraining_conversations, site_tasks, write_conversations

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


def check_sites(row: SitesRow, *, model: str, folder: Path) -> None:
    """Train apart and pooled in the empty `folder`. Raises AssertionError."""
    tasks = site_tasks(row.labels, row.num_examples)
    train = ["train", f"--model={model}", "--lora=16", *row.options, "--threads=1", "--http=127.0.0.1:0", *NETWORK]
    with Commands(folder, patience_s=7200.0) as commands:
        summary = _train_apart(commands, tasks, train=train)
        write_conversations(folder / "all.jsonl", (example for task in tasks for example in task.conversations))
        commands.start("pooled", [*train, "--data=all.jsonl", "--home=alone", "--output=pooled"])
        commands.finish("pooled")
    apart, pooled = (_accuracies(folder / export, tasks) for export in ("merged", "pooled"))
    assert min(pooled) >= MIN_POOLED_ACCURACY, pooled
    assert min(apart) >= round(min(pooled) - MAX_ACCURACY_GAP, 3), (apart, pooled)
    assert all(f"Site {name}:" in summary for name in DUTIES), summary
    assert "warning: Site" not in summary, summary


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
