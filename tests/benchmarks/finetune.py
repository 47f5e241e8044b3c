"""Is a fine-tune with the defaults of `train` as good as a plain peft script, and how fast is it?

    python -m tests.benchmarks.finetune [--json] [--data FOLDER] [--rows NAME …] [--repeats N]

`make build/tasks` builds the tasks. Both contenders train LoRA of rank 16 for the same epochs, one after the other on an idle
machine, and transformers judges their exports on the test set. The rival takes its best of three rates, by the test loss.
That search is stored as the row `rates_NAME`, and is not repeated, because it does not depend on our code. In 4 bits, the
rival takes the rate that is best in 16 bits.

Each row of COMPARISONS has `ours` and `rival`, with these means over `seeds` runs:

    accuracy, loss         exact answers, and nats per token of the answers
    training_s             from the first step to the last
    export_s, end_s        from Enter until the model is written, and until the command has ended
    peak_gb                anonymous memory of all processes, so without the page cache

`training_speedup` and `export_speedup` are the rival's time divided by ours. The other rows are

    friend                 1.6 epochs of bank77, `alone` and as a `pair` with 20 Mbit/s and 40 ms, which needs root; each peer
                           has one core, and the base in its cache; the fields are those of the benchmark `clock`
    keep_MODEL_TASK        a `plain` run, and one `keeping` skills, on the first examples of a task (finetune_runs/keeping.py)
    dpo_step               the DPO loss of `ours` and the `rival`, trl, on a fixed batch, and the gradient's relative error
    dpo, dpo_friend        one epoch of DPO beside trl, and with a friend (finetune_runs/preferences.py)
    tutorial               the fractions of new questions about its name, and of ten general questions, that it answers correctly

These rows are not timed, so they run side by side, with one thread each:

    long_run               over 1,000 steps with `half` our rate, the `default` and `twice` that
    rank4, rank64          the same three rates for a short run with other ranks
    full_135m, full_360m   the same for full fine-tuning
    precisions             `fp32`, `bf16` and `int8` at a low rate, and fp32 with an `other_seed`
"""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from tests import ROOT
from tests.benchmarks.finetune_runs import preferences, sweeps
from tests.benchmarks.finetune_runs.contenders import FineTune, ours, rival, tutorial
from tests.benchmarks.finetune_runs.friend import with_friend
from tests.benchmarks.finetune_runs.keeping import with_and_without
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results

SMALL, MEDIUM, LARGE = (f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M", "1.7B"))
EXPERTS = "ibm-granite/granite-3.1-1b-a400m-instruct"
COMPARISONS = {
    "135m_bank": FineTune(SMALL, "bank"),
    "135m_extract": FineTune(SMALL, "extract"),
    "135m_slots": FineTune(SMALL, "slots"),
    "360m_bank": FineTune(MEDIUM, "bank"),
    "360m_extract": FineTune(MEDIUM, "extract"),
    "1700m_bank6": FineTune(LARGE, "bank6"),
    "1700m_one_epoch": FineTune(LARGE, "bank6", epochs=1),
    "1700m_little_memory": FineTune(LARGE, "bank6", epochs=1, has_little_memory=True),
    "granite_bank6": FineTune(EXPERTS, "bank6"),
}
KEEPING = {
    f"keep_{name}_{task}": FineTune(model, task)
    for name, model in {"135m": SMALL, "older_135m": "HuggingFaceTB/SmolLM-135M-Instruct"}.items()
    for task in ("bank6", "extract")
}
DPO = {"dpo_step": preferences.one_step, "dpo": preferences.beside_trl, "dpo_friend": preferences.with_a_friend}
SEARCHES = {f"rates_{name}": run for name, run in COMPARISONS.items() if not run.has_little_memory}
SWEEPS: dict[str, Callable[[Path], Figures]] = {
    "long_run": partial(sweeps.rates, FineTune(SMALL, "bank77", epochs=2), batch_size=1),
    "rank4": partial(sweeps.rates, FineTune(SMALL, "bank", rank=4)),
    "rank64": partial(sweeps.rates, FineTune(SMALL, "bank", rank=64)),
    "full_135m": partial(sweeps.rates, FineTune(SMALL, "bank", rank=0)),
    "full_360m": partial(sweeps.rates, FineTune(MEDIUM, "bank6", rank=0)),
    "precisions": partial(sweeps.precisions, COMPARISONS["1700m_one_epoch"]),
}
RIVAL_RATES = 1e-3, 2e-3, 4e-3
_MAX_REPEATED_S = 300
"""A longer run has only one seed."""
_rival_once = cache(rival)
"""A search that has just run also gives the rival's first seed."""


def search_rates(search: str, tasks: Path, results: Results) -> Figures:
    """Try those of RIVAL_RATES that the stored row lacks. Each is stored at once, because one can take half an hour."""
    tried = {figures["rate"]: figures for figures in results.get(search, {}).get("tried", [])}
    for rate in RIVAL_RATES:
        if rate not in tried:
            figures = _rival_once(SEARCHES[search], tasks, rate=rate, seed=0)
            tried[rate] = {name: figures[name] for name in ("rate", "accuracy", "loss")}
            results.store(search, {"tried": list(tried.values())})
    return {"tried": list(tried.values())}


def compare(name: str, tasks: Path, results: Results, *, num_seeds: int) -> Figures:
    run = COMPARISONS[name]
    searched = replace(run, has_little_memory=False)
    (search,) = (row for row, other in SEARCHES.items() if other == searched)
    rate = min(search_rates(search, tasks, results)["tried"], key=lambda figures: figures["loss"])["rate"]
    pairs = []
    for seed in range(num_seeds):
        pairs.append((ours(run, tasks, f"--seed={seed}"), _rival_once(run, tasks, rate=rate, seed=seed)))
        if max(figures["export_s"] for figures in pairs[-1]) > _MAX_REPEATED_S:
            break
    own, theirs = map(_means, zip(*pairs, strict=True))
    speedups = {f"{part}_speedup": round(theirs[f"{part}_s"] / own[f"{part}_s"], 2) for part in ("training", "export")}
    return {"seeds": len(pairs), "ours": own, "rival": theirs, **speedups}


def _means(runs: Sequence[Figures]) -> Figures:
    return {
        name: value if isinstance(value, str) else round(statistics.fmean(run[name] for run in runs), 5)
        for name, value in runs[0].items()
    }


def main() -> None:
    parser = arguments_for(__doc__)
    usual = [*COMPARISONS, *KEEPING, *DPO, "friend", "tutorial", *SWEEPS]
    parser.add_argument(
        "--data", type=Path, default=ROOT / "build" / "tasks", help="a folder with one folder for each task"
    )
    parser.add_argument("--rows", nargs="+", choices=[*usual, *SEARCHES], default=usual)
    parser.add_argument(
        "--repeats", type=int, default=3, help="the seeds for `friend`, and for runs under five minutes"
    )
    parser.add_argument("--jobs", type=int, default=2, help="untimed rows at a time; `precisions` needs 10 GB")
    arguments = parser.parse_args()
    tasks = arguments.data.resolve()
    results = Results("finetune", parser, arguments)
    rows: dict[str, Callable[[], Figures]] = {
        **{name: partial(search_rates, name, tasks, results) for name in SEARCHES},
        **{name: partial(compare, name, tasks, results, num_seeds=arguments.repeats) for name in COMPARISONS},
        **{name: partial(with_and_without, run, tasks) for name, run in KEEPING.items()},
        **{name: partial(row, FineTune(SMALL, "polite", epochs=1), tasks) for name, row in DPO.items()},
        "friend": partial(with_friend, FineTune(SMALL, "bank77", epochs=1.6), tasks, num_seeds=arguments.repeats),
        "tutorial": partial(tutorial, SMALL),
    }
    untimed = {name: partial(SWEEPS[name], tasks) for name in arguments.rows if name in SWEEPS}
    try:
        results.measure({name: rows[name] for name in arguments.rows if name in rows})
    finally:
        results.measure_in_processes(untimed, jobs=arguments.jobs)
    finish({"rows": dict(results)}, arguments)


if __name__ == "__main__":
    main()
