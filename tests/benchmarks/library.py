"""Four processes train a convolutional net with `llm_node.Swarm` and with `hivemind.Optimizer`. One is killed half-way.

    python -m tests.benchmarks.library [--json] [--seconds 160] [--optimizer sgd] [--rows alone llm_node]

All rows have the same time, model, data, schedule and speed of a step (library_runs/task.py). The time starts when all
processes have joined. The row `hivemind` is the best of its settings.

    loss            held-out; the mean of the three remaining processes
    steps           per remaining process
    bytes_per_peer  all bytes on the loopback interface, divided by four; so no other program may use that interface
    overhead        the fraction of the loop's time in `swarm.step`, or in hivemind's `step`, with steps of 50 ms

It takes about 13 minutes.
"""

from collections.abc import Callable
from functools import partial

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.library_runs.peers import HivemindSettings
from tests.benchmarks.library_runs.swarms import Row, alone, with_hivemind, with_llm_node
from tests.benchmarks.results import Results

HIVEMIND = {
    "hivemind_local_5s": HivemindSettings(use_local_updates=True, target_batch_size=3200),
    "hivemind_local_20s": HivemindSettings(use_local_updates=True, target_batch_size=12_800),
    "hivemind_synchronous": HivemindSettings(use_local_updates=False, target_batch_size=256, lr_factor=3.0),
}
"""Four processes train on 640 samples per second."""


def main() -> None:
    """Run the rows one after the other."""
    parser = arguments_for(__doc__)
    parser.add_argument("--seconds", type=float, default=160.0, help="of training in each row")
    parser.add_argument("--optimizer", choices=("adam", "sgd"), default="adam")
    parser.add_argument("--rows", nargs="+", help="only rows whose names begin with one of these")
    arguments = parser.parse_args()
    optimizer = arguments.optimizer
    runs: dict[str, Callable[[float], Row]] = {
        "alone": partial(alone, optimizer),
        "llm_node": partial(with_llm_node, optimizer),
        **{name: partial(with_hivemind, optimizer, settings=settings) for name, settings in HIVEMIND.items()},
    }
    names = [name for name in runs if name.startswith(tuple(arguments.rows or [""]))]
    results = Results("library", parser, arguments)
    results.measure({name: partial(runs[name], arguments.seconds) for name in names})
    rows = {name: results[name] for name in names}
    best = min(rows.keys() & HIVEMIND.keys(), key=lambda name: rows[name]["loss"], default=None)
    if best is not None:
        rows["hivemind"] = rows[best]
    overhead = rows["llm_node"]["overhead"] if "llm_node" in rows else None
    finish({"seconds": arguments.seconds, "rows": rows, "best_hivemind": best, "overhead": overhead}, arguments)


if __name__ == "__main__":
    main()
