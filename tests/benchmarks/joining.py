"""Can a friend join an organiser that has no open port, and how long does that take?

The organiser runs `llm-node train` and the friend `llm-node join --peer LINK`, behind simulated routers. Four kubo nodes
are the public network. tests/net/joining.py describes the rows. It needs root, nftables and kubo.

    joined              whether the friend has averaged; in the row `no_way`, it cannot
    seconds             from the start of `join` to its first average, or to its error; the aim is under 60
    third_party_bytes   what the public nodes have received and sent in that time, with IP headers
    friend_bytes        what the friend has received in that time: weights, data and everything else
    recovery_s          from the change of the address to the next average of a friend that had joined before

In the row `many_routers`, 48 peers with one public link meet each other in turn (tests/net/crowd.py).

    relayed_fraction    of the meetings, those whose data passed the organiser's relay; the aim is under 0.05
    relayed_at_end      of all pairs, those that have only a relayed connection afterwards
    first_meetings      those of two peers that the DHT had not connected before; `first_meeting_s` is their median time
    organiser_bytes     what the organiser has sent in streams, including relayed ones, since its start
"""

import statistics
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.net.crowd import PAYLOAD_BYTES, crowd_in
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


def many_routers(num_peers: int = 48) -> Figures:
    with tempfile.TemporaryDirectory() as folder, crowd_in(Path(folder)) as crowd:
        for _ in range(num_peers):
            crowd.add()
        outcomes = crowd.meet_all()
        num_relayed_ends = sum(peer.transport.traffic.num_relayed_peers for peer in crowd.peers)
        organiser_bytes = crowd.organiser.transport.traffic.sent_bytes
    meetings = list(filter(None, outcomes))
    first_s = [meeting.seconds for meeting in meetings if meeting.is_first]
    return {
        "peers": num_peers,
        "meetings": len(outcomes),
        "failed": outcomes.count(None),
        "relayed_fraction": round(statistics.fmean(meeting.is_relayed for meeting in meetings), 3),
        "relayed_at_end": round(num_relayed_ends / (2 * len(outcomes)), 3),
        "first_meetings": len(first_s),
        "first_meeting_s": round(statistics.median(first_s or [0.0]), 2),
        "payload_bytes": len(meetings) * PAYLOAD_BYTES,
        "organiser_bytes": organiser_bytes,
    }


def main() -> None:
    cases: dict[str, Callable[[], Figures]] = {case.__name__: partial(measure, case) for case in CASES}
    cases["many_routers"] = many_routers
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=cases, default=list(cases))
    arguments = parser.parse_args()
    if reason := obstacle():
        sys.exit(f"This benchmark cannot run: {reason}")
    results = Results("joining", parser, arguments)
    results.measure({name: cases[name] for name in arguments.rows})
    finish({"rows": {name: results[name] for name in arguments.rows}}, arguments)


if __name__ == "__main__":
    main()
