"""How long does one exchange of weights take, compared with hivemind's averager and with a stream without processing?

    python -m tests.benchmarks.sync [--json] [--sizes 100] [--repeats 5]

Two peers in two processes exchange a vector of random weights over libp2p on loopback. Our time includes everything
from the last inner step of a round to the new weights: encoding, both transfers, commit, admission and averaging.
hivemind's time is that of the all-reduce in a group of two, without matchmaking, in each of its formats. Both peers
start at the same time, and the slower one counts.

The last line is one JSON object. For each size, in millions of parameters, it has

    ours, hivemind              `seconds` and `cpu_seconds` (median, lowest, highest); hivemind's by format.
                                `cpu_seconds` are those of one peer with its daemon, and depend less on other programs
    bytes                       bytes that one of our peers sent
    raw_stream_MBps             speed of a stream whose data is thrown away, per direction
    fraction_of_raw_stream      speed of our payload's transfer, as a fraction of that
    speedup_vs_hivemind_best    compared with hivemind's fastest format
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.sync_peers.driver import Json, PeerProcesses, running

RAW_BYTES = 200_000_000
COMPRESSIONS = ("none", "float16", "uniform8", "blockwise8")


def spread(values: list[float]) -> Json:
    """Median and range."""
    return {"median": statistics.median(values), "lowest": min(values), "highest": max(values)}


def seconds_of(answers: list[Json], first: int = 0, last: int = -1) -> float:
    """Seconds from the earliest time number `first` of all peers to the latest time number `last`."""
    times = [answer["times_s"] for answer in answers]
    return float(max(each[last] for each in times) - min(each[first] for each in times))


def summary(rounds: list[list[Json]]) -> Json:
    """Summarise the answers of both peers by round. The first round is a warmup and does not count."""
    return {
        "seconds": spread([seconds_of(answers) for answers in rounds[1:]]),
        "cpu_seconds": spread([answer["cpu_s"] for answers in rounds[1:] for answer in answers]),
    }


def measure_ours(sizes: list[int], repeats: int) -> dict[int, Json]:
    """Measure our exchange for all sizes, and before each exchange the stream without processing."""
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        homes = [Path(folder) / name for name in ("a", "b")]
        for home in homes:
            home.mkdir()
        with running("sync_peers.ours", [[str(home)] for home in homes]) as pair:
            first, second = pair.greetings
            pair.ask_each(
                "connect",
                [{"partner": second["peer"], "address": second["address"]}, {"partner": first["peer"], "address": ""}],
            )
            for size in sizes:
                pair.ask("prepare", numel=size * 1_000_000)
                raw_s, rounds = [], []
                for round in range(repeats + 1):
                    raw_s.append(pair.ask_each("raw", [{"dials": True}, {"dials": False}])[0]["seconds"])
                    rounds.append(pair.ask_together("exchange", round=round))
                num_bytes = rounds[-1][0]["bytes"]
                raw = spread([RAW_BYTES / 1e6 / seconds for seconds in raw_s[1:]])
                transfer_s = statistics.median(seconds_of(answers, 1, 2) for answers in rounds[1:])
                results[size] = {
                    "ours": summary(rounds),
                    "bytes": num_bytes,
                    "raw_stream_MBps": raw,
                    "fraction_of_raw_stream": num_bytes / 1e6 / transfer_s / raw["median"],
                }
    return results


def measure_hivemind(pair: PeerProcesses, size: int, compression: str, repeats: int) -> Json:
    """Measure hivemind's averager with one size and format."""
    pair.ask("prepare", numel=size * 1_000_000, compression=compression)
    rounds = []
    for _ in range(repeats + 1):
        pair.ask("match")
        rounds.append(pair.ask_together("exchange"))
    return summary(rounds)


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[100], help="millions of parameters")
    parser.add_argument("--repeats", type=int, default=5)
    arguments = parser.parse_args()
    results = measure_ours(arguments.sizes, arguments.repeats)
    with (
        running("sync_peers.hivemind", [[""]]) as lonely,
        running("sync_peers.hivemind", [[lonely.greetings[0]["address"]]]) as other,
    ):
        pair = lonely.joined(other)
        for size, result in results.items():
            theirs = {name: measure_hivemind(pair, size, name, arguments.repeats) for name in COMPRESSIONS}
            best = min(theirs.values(), key=lambda measured: measured["seconds"]["median"])
            result["hivemind"] = theirs
            result["speedup_vs_hivemind_best"] = {
                unit: best[unit]["median"] / result["ours"][unit]["median"] for unit in ("seconds", "cpu_seconds")
            }
            for name, measured in {"ours": result["ours"], **theirs}.items():
                seconds, cpu_s = measured["seconds"]["median"], measured["cpu_seconds"]["median"]
                print(f"{size}M {name:10s} {seconds:.3f} s, {cpu_s:.2f} s of CPU per peer")
    finish({str(size): result for size, result in results.items()}, arguments)


if __name__ == "__main__":
    main()
