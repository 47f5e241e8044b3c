"""How does averaging scale to thousands of peers? 16 to 4,096 simulated peers with the real exchange and directory.

    python -m tests.benchmarks.scale [--json] [--quick]

It takes about half an hour, most of it for the largest swarm.

round_time      Seconds per exchange, by the ratio of standard deviation to mean of the latency per message (log-normal,
                mean 0.05 s), and by number of peers:
                pair_s, pair_p95_s  our exchange, including the search for a partner: mean and 95th percentile
                tree_s              an all-reduce in a binary tree, until the last peer has the mean
                bare_pair_s         two peers that send each other one message, twice
                paper_pair_s        the same by the formula 2t·(1 + erf(σ/2)) of the NoLoCo paper (arXiv 2506.10911)
tree_over_pair  tree_s divided by bare_pair_s, and by pair_s.
averaged_share  Share of our exchanges that succeeded.
spread          Distance between replicas by round, if 0, 10 and 30 % of the exchanges are lost.
messages        Messages, look-ups and bytes per peer and round.
"""

from __future__ import annotations

import math
import time
from typing import Any

import numpy as np

from llm_node.simulation.scenario import Scenario
from llm_node.simulation.swarm import simulate
from tests.benchmarks.harness import arguments_for, finish

LATENCY_S = 0.05
RATIOS = (0.0, 2.0)
LOSSES = (0.0, 0.1, 0.3)
SIZES = (16, 64, 256, 1024, 4096)
TRIALS = 300


def draw(shape: tuple[int, ...], ratio: float, *, seed: int = 0) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Log-normal latencies with mean 1 and standard deviation `ratio`."""
    sigma = math.sqrt(math.log1p(ratio * ratio))
    return np.exp(sigma * np.random.default_rng(seed).standard_normal(shape) - sigma * sigma / 2.0)


def tree_time(num_peers: int, ratio: float) -> float:
    """Mean time of a tree all-reduce in units of the mean latency. `num_peers` is a power of two."""
    done = np.zeros((TRIALS, num_peers))
    while done.shape[1] > 1:  # both children send, and their parent waits for the later message
        arrived = done + draw(done.shape, ratio, seed=done.shape[1])
        done = np.maximum(arrived[:, 0::2], arrived[:, 1::2])
    while done.shape[1] < num_peers:
        done = np.repeat(done, 2, axis=1)
        done = done + draw(done.shape, ratio, seed=num_peers + done.shape[1])
    return float(done.max(axis=1).mean())


def run(peers: int, rounds: int, **links: float) -> dict[str, Any]:
    """Simulate a swarm of equal peers. `links` are settings of the scenario's links."""
    scenario = {
        "swarm": {"peers": peers, "rounds": rounds, "parameters": 64, "heartbeat_s": 5.0},
        "training": {"step_s": 0.2},
        "links": {"latency_s": LATENCY_S, **links},
        "sync": {"round_s": 10.0, "partners": 1},
    }
    return simulate(Scenario.model_validate(scenario))


def exchange_times(num_peers: int, ratio: float) -> dict[str, Any]:
    """The entries of `round_time`, `tree_over_pair`, `averaged_share` and `messages`."""
    result = run(num_peers, 2, latency_message_ratio=ratio, bytes_per_s=1e9)
    pair_s, pair_p95_s = (result["exchange_s"][name] for name in ("mean", "p95"))
    tree_s = LATENCY_S * tree_time(num_peers, ratio)
    bare_s = LATENCY_S * 2.0 * float(draw((200_000, 2), ratio).max(axis=1).mean())
    paper_s = LATENCY_S * 2.0 * (1.0 + math.erf(math.sqrt(math.log1p(ratio * ratio)) / 2.0))
    print(
        f"{num_peers:5d} peers, std/mean {ratio:3.1f}: tree {tree_s:6.3f} s, bare pair {bare_s:5.3f} s, "
        f"our exchange {pair_s:5.3f} s, 95 % within {pair_p95_s:5.3f} s",
        flush=True,
    )
    return {
        "round_time": {
            "pair_s": pair_s,
            "pair_p95_s": pair_p95_s,
            "tree_s": tree_s,
            "bare_pair_s": bare_s,
            "paper_pair_s": paper_s,
        },
        "tree_over_pair": {"bare_pair": tree_s / bare_s, "pair": tree_s / pair_s},
        "averaged_share": result["success_share"],
        "messages": result["per_peer_and_round"],
    }


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--quick", action="store_true", help="small swarms only")
    arguments = parser.parse_args()
    sizes = SIZES[:2] if arguments.quick else SIZES
    began_s = time.perf_counter()
    result: dict[str, Any] = {"latency_s": LATENCY_S}
    for ratio in RATIOS:
        for num_peers in sizes:
            for part, row in exchange_times(num_peers, ratio).items():
                result.setdefault(part, {}).setdefault(str(ratio), {})[str(num_peers)] = row
    result["spread"] = {str(loss): run(64, 16, exchange_loss=loss)["by_round"]["spread"] for loss in LOSSES}
    finish(result | {"wall_s": time.perf_counter() - began_s}, arguments)


if __name__ == "__main__":
    main()
