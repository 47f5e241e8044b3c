"""Does a pipeline gain by skipping stages? The benchmark `pipeline` times it with real processes.

small … head_linkfix      the time of an iteration with our planner's plan, on an idle machine (skipping_runs/plans.py)
full … paper              the loss with each rule for skipping, and its speed-up (skipping_runs/rules.py)
full_half                 `full` with half the steps; the speed-ups need both rows
"""

import os
from functools import partial

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Results
from tests.benchmarks.skipping_runs import plans, rules

PLANS = {problem["name"]: partial(plans.measure, problem) for problem in plans.problems()}
LOSSES = {rule: partial(rules.measure, rule, num_steps=rules.NUM_STEPS) for rule in rules.RULES}
LOSSES["full_half"] = partial(rules.measure, "full", num_steps=rules.NUM_STEPS // 2)
ROWS = PLANS | LOSSES


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("skipping", parser, arguments)
    results.measure({row: PLANS[row] for row in arguments.rows if row in PLANS})
    results.measure_in_processes(
        {row: LOSSES[row] for row in arguments.rows if row in LOSSES}, jobs=os.cpu_count() or 1
    )
    if {"full", "full_half"} <= results.keys():
        for row in results.keys() & rules.RULES:
            results.derive(row, rules.compare(results[row], full=results["full"], half=results["full_half"]))
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
