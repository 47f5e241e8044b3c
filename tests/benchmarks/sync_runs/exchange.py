"""How long does one exchange of weights take, compared with hivemind's averager and with a stream without processing?

Two peers in two processes exchange a vector of random weights over libp2p on loopback. Our time includes everything
from the last inner step of a round to the new weights: encoding, both transfers, commit, admission and averaging.
hivemind's time is that of the all-reduce in a group of two, without matchmaking, in each of its formats. Both peers
start at the same time, and the slower one counts.

    ours, hivemind              `seconds` and `cpu_seconds` (median, lowest, highest); hivemind's by format.
                                `cpu_seconds` are those of one peer with its daemon, and depend less on other programs
    bytes                       bytes that one of our peers sent
    raw_stream_MBps             speed of a stream whose data is thrown away, per direction
    fraction_of_raw_stream      speed of our payload's transfer, as a fraction of that
    speedup_vs_hivemind_best    compared with hivemind's fastest format
"""

import statistics
import tempfile

from tests.benchmarks.results import Figures
from tests.benchmarks.sync_runs.driver import Json, PeerProcesses, running

NUM_WEIGHTS = 100_000_000
NUM_REPEATS = 3
COMPRESSIONS = ("none", "float16", "uniform8", "blockwise8")


def spread(values: list[float]) -> Json:
    """Median and range."""
    values = [round(value, 3) for value in values]
    return {"median": round(statistics.median(values), 3), "lowest": min(values), "highest": max(values)}


def seconds_of(answers: list[Json], first: int = 0, last: int = -1) -> float:
    """Seconds from the earliest time number `first` of all peers to the latest time number `last`."""
    times = [answer["times_s"] for answer in answers]
    return float(max(own[last] for own in times) - min(own[first] for own in times))


def summary(rounds: list[list[Json]]) -> Json:
    """Summarise the answers of both peers by round. The first round is a warmup and does not count."""
    return {
        "seconds": spread([seconds_of(answers) for answers in rounds[1:]]),
        "cpu_seconds": spread([answer["cpu_s"] for answers in rounds[1:] for answer in answers]),
    }


def measure_ours() -> Figures:
    """Measure our exchange, and before each exchange the stream without processing."""
    with (
        tempfile.TemporaryDirectory() as first_home,
        tempfile.TemporaryDirectory() as second_home,
        running("sync_runs.ours", [[first_home], [second_home]]) as pair,
    ):
        first, second = pair.greetings
        pair.ask_each(
            "connect",
            [{"partner": second["peer"], "address": second["address"]}, {"partner": first["peer"], "address": ""}],
        )
        pair.ask("prepare", numel=NUM_WEIGHTS)
        raw_speeds = []
        rounds = []
        for number in range(NUM_REPEATS + 1):
            raw_speeds.append(pair.ask_each("raw", [{"dials": True}, {"dials": False}])[0]["MBps"])
            rounds.append(pair.ask_together("exchange", round=number))
    num_bytes = rounds[-1][0]["bytes"]
    raw = spread(raw_speeds[1:])
    transfer_s = statistics.median(seconds_of(answers, 1, 2) for answers in rounds[1:])
    return {
        "ours": summary(rounds),
        "bytes": num_bytes,
        "raw_stream_MBps": raw,
        "fraction_of_raw_stream": round(num_bytes / 1e6 / transfer_s / raw["median"], 3),
    }


def measure_hivemind(pair: PeerProcesses, compression: str) -> Figures:
    pair.ask("prepare", numel=NUM_WEIGHTS, compression=compression)
    rounds = []
    for _ in range(NUM_REPEATS + 1):
        pair.ask("match")
        rounds.append(pair.ask_together("exchange"))
    return summary(rounds)


def measure() -> Figures:
    figures = measure_ours()
    with (
        running("sync_runs.hivemind", [[""]]) as first,
        running("sync_runs.hivemind", [[first.greetings[0]["address"]]]) as second,
    ):
        theirs = {name: measure_hivemind(first.joined(second), name) for name in COMPRESSIONS}
    best = min(theirs.values(), key=lambda measured: measured["seconds"]["median"])
    speedups = {unit: round(best[unit]["median"] / ours["median"], 2) for unit, ours in figures["ours"].items()}
    return figures | {"hivemind": theirs, "hivemind_best": best, "speedup_vs_hivemind_best": speedups}
