"""How fast does one peer train? The modules in training_runs/ explain the fields of their rows.

10m, 50m     a real peer, our loop alone and transformers, on all cores of an idle machine (pretraining.py)
the others   the cost of a step on an emulated GPU (gpu_step.py)
"""

from collections.abc import Callable
from functools import partial

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.benchmarks.training_runs import gpu_step, pretraining

ROWS: dict[str, Callable[[], Figures]] = {
    **{preset: partial(pretraining.measure, preset) for preset in ("10m", "50m")},
    **{row: partial(gpu_step.count, setting) for row, setting in gpu_step.ROWS.items()},
}


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("training", parser, arguments)
    # A process cannot remove the emulated GPU again.
    results.measure_in_processes({row: ROWS[row] for row in arguments.rows}, jobs=1)
    finish({"rows": dict(results)}, arguments)


if __name__ == "__main__":
    main()
