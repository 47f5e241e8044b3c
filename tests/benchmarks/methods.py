"""How much faster than one peer does a swarm learn, with our method and with its rivals? Real peers train in virtual time.

    python -m tests.benchmarks.methods [--json] [--data FOLDER] [--rows NAME …] [--resume] [--jobs 2]

All rows take about ten hours of CPU time. tests/benchmarks/methods_runs/rows.py has their speeds and links.
The main rows train the `1m` preset on equal tokens, with the defaults.

    ours, noloco, diloco                 eight peers
    ours_less_traffic                    with rounds so long that it sends less than `diloco`
    synchronous                          eight peers that average their gradients in every step; calculated from `ours_1`
    ours_4, ours_2, ours_1               fewer peers; `ours_1_…` are shorter

The rows `gpu`, `gpu_noloco`, `gpu_diloco` and `gpu_1…` do the same with `10m` and 100M tokens, at the speed of an RTX 4090.
They need a real GPU, and run only if `--rows` names them. Their text is the installed Python sources, whatever `--data` is.

The other rows train a scale model on slow links. Their lone runs are `single…`, `lora_single…` and `kinds_…`.

    equal8, churn        eight peers; in `churn`, each is offline for a third of the time
    fixed2 … fixed32     the task and the tokens of `equal8`, with other numbers of peers
    equal32              32 peers for which those tokens are a default length, so that the run grows
    crowd                18 unequal peers, which together are five times as fast as the fastest; the slow ones may stand by
    crowd_all            the same peers, and all train; `crowd_six` has the fastest six, and `crowd_fast` the fastest two
    …_long, …_seed1      three times as long; with another seed
    tail, spread, trio, halves, dust     other unequal swarms in which all peers train
    lora8                eight peers train adapters
    kinds                three peers with different kinds of local data; `losses` has the loss on each kind,
                         `with_it` that of the lone peer with this kind, and `without_it` the best of the others

The last line is one JSON object. Each row has

    loss                 of the final model; held-out, in nats per token
    curve                pairs of the tokens of all peers, and the loss of the mean of their weights; the last is the final model
    seconds              virtual time from the first step to the last; averaging takes almost no compute time here
    averages             how often each weight was due to be averaged: the rounds, divided by the slices
    speedup              the `seconds` that the fastest peer alone needs for this loss, divided by those of the row
    speedup_in_tokens    the same for the tokens of a mean peer
    is_extrapolated      whether the loss is outside those of the lone runs
    mb_per_peer          all that a mean peer has sent; in `synchronous`, calculated for a ring all-reduce in bf16
    peers, tokens, parameters (trained), steps (of a mean peer), rounds, exchanges (by outcome), pauses (of all peers), cpu_s
"""

from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.methods_runs.figures import as_synchronous, measure_row, speedups
from tests.benchmarks.methods_runs.rows import ROWS
from tests.benchmarks.methods_runs.texts import KINDS
from tests.benchmarks.results import Results

NUM_CURVE_POINTS = 12


def compare(results: Results) -> None:
    """Add the figures that compare the stored rows with their lone runs."""
    for name, row in (ROWS | {"synchronous": ROWS["ours_1"]}).items():
        if name in results and row.baseline:
            results.derive(name, speedups(results[name], results, baseline=row.baseline))
    if all(name in results for name, row in ROWS.items() if row.local_data):
        lone = {kind: results[f"kinds_{kind}"]["losses"] for kind in KINDS}
        without_it = {kind: min(lone[other][kind] for other in KINDS if other != kind) for kind in KINDS}
        results.derive("kinds", {"with_it": {kind: lone[kind][kind] for kind in KINDS}, "without_it": without_it})


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument(
        "--data", type=Path, help="a folder with train/ and heldout/ (default: Python's standard library)"
    )
    parser.add_argument(
        "--rows", nargs="+", choices=list(ROWS), default=[name for name in ROWS if ROWS[name].device == "cpu"]
    )
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the length of all runs")
    arguments = parser.parse_args()
    if arguments.data and not all((arguments.data / split).is_dir() for split in ("train", "heldout")):
        parser.error(f"{arguments.data} must contain the folders train and heldout")
    rows = {}
    for name in arguments.rows:
        row = ROWS[name].with_length(arguments.scale)
        text = (
            arguments.data.resolve() if arguments.data and not row.is_scale_model and row.device == "cpu" else row.text
        )
        rows[name] = replace(row, text=text, pretraining_steps=round(arguments.scale * row.pretraining_steps))
    results = Results("methods", parser, arguments, published=["--data=novels"])
    runs = {name: partial(measure_row, row, num_points=NUM_CURVE_POINTS) for name, row in rows.items()}
    results.measure_in_processes(runs, jobs=arguments.jobs)
    if "ours_1" in rows:
        results.store("synchronous", as_synchronous(results["ours_1"]))
    compare(results)
    print(f"\n{'row':22}{'loss':>8}{'speed-up':>10}{'MB per peer':>13}")
    for name in rows:
        figures = results[name]
        print(f"{name:22}{figures['loss']:8.4f}{figures.get('speedup') or '':>10}{figures['mb_per_peer']:13.1f}")
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
