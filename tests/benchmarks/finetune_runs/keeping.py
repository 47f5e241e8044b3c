"""One fine-tune without and with `--keep-skills`, judged on its task and on general questions (general.py)."""

import tempfile
from functools import cache
from pathlib import Path

from tests.benchmarks.finetune_runs.contenders import FineTune, judged, last_line_of, ours
from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import MachineMeter
from tests.model.formats.real_models import download

MAX_EXAMPLES = {"bank6": {"train": 96, "test": 48}, "extract": {"train": 36, "test": 32}}
"""Only the first examples of each split are used, so that a row takes about ten minutes on two slow cores."""
_FIELDS = "accuracy", "loss", "general", "kept", "steps", "training_s", "export_s"


def with_and_without(run: FineTune, tasks: Path) -> Figures:
    """`general` counts the correct answers, and `kept` those of them that the base has too."""
    base = _base_answers(run.model)

    def judge(model: Path, task: Path, *, one_thread: bool) -> Figures:
        correct = {*_general(model)["correct"]}
        general = {"general": len(correct), "kept": len(correct.intersection(base["correct"]))}
        return judged(model, task, one_thread=one_thread) | general

    row: Figures = {"examples": {}, "questions": base["questions"], "base_general": len(base["correct"])}
    with tempfile.TemporaryDirectory(prefix="finetune-") as place:
        (folder := Path(place, run.task)).mkdir()
        for split, size in MAX_EXAMPLES[run.task].items():
            lines = (tasks / run.task / f"{split}.jsonl").read_text().splitlines(keepends=True)[:size]
            (folder / f"{split}.jsonl").write_text("".join(lines))
            row["examples"][split] = len(lines)
        for name, options in {"plain": [], "keeping": ["--keep-skills"]}.items():
            figures = ours(run, Path(place), "--seed=0", *options, judge=judge)
            row[name] = {field: figures[field] for field in _FIELDS}
    return row


@cache
def _base_answers(model: str) -> Figures:
    return _general(download(model))


def _general(model: Path) -> Figures:
    return last_line_of("general", [model], MachineMeter())
