"""How fast does one peer train on a CPU? training_runs/pretraining.py explains the fields of the rows.

A real peer, our loop alone and transformers each use all cores of an idle machine. The benchmark `gpu` is for GPUs.
"""

from collections.abc import Callable
from functools import partial

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.benchmarks.training_runs import pretraining

ROWS: dict[str, Callable[[], Figures]] = {preset: partial(pretraining.measure, preset) for preset in ("10m", "50m")}


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("training", parser, arguments)
    results.measure_in_processes({row: ROWS[row] for row in arguments.rows}, jobs=1)
    finish({"rows": dict(results)}, arguments)


if __name__ == "__main__":
    main()
