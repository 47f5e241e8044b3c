"""How long does an exchange of weights take?

exchange                two real peers average 100 million weights, beside hivemind's averager (sync_runs/exchange.py)
peers_16 … peers_1024   simulated swarms in which only the latency counts, beside an all-reduce (sync_runs/scale.py)
"""

from collections.abc import Callable
from functools import partial

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.benchmarks.sync_runs import exchange, scale

ROWS: dict[str, Callable[[], Figures]] = {
    "exchange": exchange.measure,
    **{f"peers_{number}": partial(scale.measure, number) for number in (16, 64, 256, 1024)},
}


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("sync", parser, arguments)
    results.measure({row: ROWS[row] for row in arguments.rows})
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
