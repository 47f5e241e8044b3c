"""Does a run survive a crowd? Whole peers and a bootstrap node train a scale model of `100m` in virtual time.

The row `trusted_N` has N trusted peers. `public_N` has one trusted peer, and the others share a public link. In
`onlypublic_N`, all are public. Any N works. With the suffix `_pests`, holders of the link attack throughout
(scale_runs/pests.py). scale_runs/story.py tells the story, scale_runs/fakes.py says what is
faked, and scale_runs/observer.py explains the figures. A trace goes to stderr. Heartbeats have their real rate, so
a row takes about 0.3 CPU seconds per peer and virtual minute. A quick trial:

    python -m tests.benchmarks.scale --rows public_8 --work-min 3 --events 'approved|peer_audited'
"""

import argparse
import os
import re
from functools import partial
from typing import Any

from protocol.scale_model import use_scale
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results

ROWS = ["trusted_8", "trusted_32", "trusted_128", "public_32", "public_32_pests", "public_128"]
SCALE = 1024


def measure(row: str, **settings: Any) -> Figures:
    """Call this in a new process. `settings` are those of `CrowdStory`."""
    use_scale(SCALE)
    from tests.benchmarks.scale_runs.story import CrowdStory, play

    link, number, *suffix = row.split("_")
    num_trusted = {"trusted": int(number), "public": 1, "onlypublic": 0}[link]
    return play(CrowdStory(num_peers=int(number), num_trusted=num_trusted, has_pests=bool(suffix), **settings))


def _row(name: str) -> str:
    if not re.fullmatch(r"(trusted|public|onlypublic)_[1-9]\d*(_pests)?", name):
        raise argparse.ArgumentTypeError(f"{name} is not a row; use trusted_N, public_N or onlypublic_N")
    return name


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", type=_row, default=ROWS, help="such as public_8")
    parser.add_argument("--jobs", type=int, default=1, help="rows that run at the same time")
    parser.add_argument(
        "--work-min", type=float, default=15.0, help="the run's length; arrivals and absences follow it"
    )
    parser.add_argument("--limit-min", type=float, default=75.0, help="stop after this much virtual time")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--events", default="", metavar="REGEX", help="also trace the events with these names")
    arguments = parser.parse_args()
    os.environ["PYTHONHASHSEED"] = "0"
    settings = {name: getattr(arguments, name) for name in ("work_min", "limit_min", "seed", "events")}
    results = Results("scale", parser, arguments)
    results.measure_in_processes(
        {row: partial(measure, row, **settings) for row in arguments.rows}, jobs=arguments.jobs
    )
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
