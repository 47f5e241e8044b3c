"""Times one fine-tune alone and with a friend. Each peer has one core (clock_runs/machines.py)."""

import statistics
from dataclasses import replace
from pathlib import Path

from tests import ROOT
from tests.benchmarks.clock_runs.machines import Job, missing_for, time_runs
from tests.benchmarks.clock_runs.speedup import speedup_at_same_loss
from tests.benchmarks.finetune_runs.contenders import FineTune, judged
from tests.benchmarks.results import Figures
from tests.model.formats.real_models import download

FOLDER = ROOT / "build" / "friend"
SHORTER_FRACTION = 0.6
"""A second lone run has this fraction of the length. It shows how much time a difference in the loss is worth."""


def with_friend(run: FineTune, tasks: Path, *, num_seeds: int) -> Figures:
    """The means of the lone runs and of the pairs, and the speed-up at the pairs' test loss."""
    if reason := missing_for(num_peers=2):
        raise RuntimeError(reason)
    assert run.epochs is not None
    download(run.model)
    jobs = {
        f"{kind}_{seed}": Job([*run.options(tasks), f"--seed={seed}"], num_peers=num_peers)
        for kind, num_peers in {"alone": 1, "pair": 2}.items()
        for seed in range(num_seeds)
    }
    jobs["shorter_0"] = Job([*replace(run, epochs=SHORTER_FRACTION * run.epochs).options(tasks), "--seed=0"])
    runs: dict[str, Figures] = {}
    for name, figures in time_runs(jobs, FOLDER):
        runs[name] = figures | judged(FOLDER / name / "model", tasks / run.task)
        print(name, runs[name], flush=True)

    def means(kind: str) -> Figures:
        own = [figures for name, figures in runs.items() if name.startswith(kind)]
        fields = "seconds", "loss", "accuracy", "steps", "rounds", "ending_s", "training_fraction"
        return {field: round(statistics.fmean(figures[field] for figures in own), 4) for field in fields}

    alone, shorter, pair = map(means, ("alone", "shorter", "pair"))
    compared = speedup_at_same_loss(pair, lone=[alone, shorter])
    first_step_s = runs["pair_0"]["first_step_s"]
    return {
        "seeds": num_seeds,
        "alone": alone,
        "shorter": shorter,
        "pair": pair,
        "first_step_s": first_step_s,
        **compared,
    }
