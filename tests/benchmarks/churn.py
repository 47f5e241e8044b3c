"""Does a swarm of real processes keep training while its nodes come and go?

kills   ten minutes in which a peer is killed every 30 s, beside a swarm without kills (churn_runs/kills.py)
soak    memory and disk use of a pipeline, in an hour with a kill and a sleep (churn_runs/soak.py)
"""

from tests.benchmarks.churn_runs import kills, soak
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Results

ROWS = {"kills": kills.measure, "soak": soak.measure}


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("churn", parser, arguments)
    results.measure({row: ROWS[row] for row in arguments.rows})
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
