"""Can a friend join an organiser that has no open port, and how long does that take?

The organiser runs `llm-node train` and the friend `llm-node join --peer LINK`, behind simulated routers. Four kubo nodes
are the public network. tests/net/joining.py describes the rows. It needs root, nftables and kubo.

    joined              whether the friend has averaged; in the row `no_way`, it cannot
    seconds             from the start of `join` to its first average, or to its error; the aim is under 60
    third_party_bytes   what the public nodes have received and sent in that time, with IP headers
    friend_bytes        what the friend has received in that time: weights, data and everything else
    recovery_s          from the change of the address to the next average of a friend that had joined before
"""

import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.net.joining import CASES, Joining, Machines, machines_in
from tests.net.public_network import obstacle


def measure(case: Callable[[Machines], Joining]) -> Figures:
    with tempfile.TemporaryDirectory() as folder, machines_in(Path(folder)) as machines:
        joining = case(machines)
    return {
        "joined": joining.joined,
        "seconds": round(joining.seconds, 1),
        "third_party_bytes": joining.third_party_bytes,
        "friend_bytes": joining.friend_bytes,
    } | ({} if joining.recovery_s is None else {"recovery_s": round(joining.recovery_s, 1)})


def main() -> None:
    cases = {case.__name__: case for case in CASES}
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=cases, default=list(cases))
    arguments = parser.parse_args()
    if reason := obstacle():
        sys.exit(f"This benchmark cannot run: {reason}")
    results = Results("joining", parser, arguments)
    results.measure({name: partial(measure, cases[name]) for name in arguments.rows})
    finish({"rows": {name: results[name] for name in arguments.rows}}, arguments)


if __name__ == "__main__":
    main()
