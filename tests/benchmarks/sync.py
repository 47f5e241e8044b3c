"""How long does an exchange of weights take?

In the row `exchange`, two real peers average 100 million weights, beside hivemind's averager (sync_runs/exchange.py).
"""

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Results
from tests.benchmarks.sync_runs import exchange


def main() -> None:
    parser = arguments_for(__doc__)
    arguments = parser.parse_args()
    results = Results("sync", parser, arguments)
    results.measure({"exchange": exchange.measure})
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
