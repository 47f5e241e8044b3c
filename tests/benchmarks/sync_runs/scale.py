"""How long does an exchange take with thousands of peers? Simulated peers with the real exchange and directory.

The time is virtual, and the weights are so few that only the latency counts. It is 50 ms per message: either `constant`,
or `varying`, which is log-normal with a standard deviation of twice the mean. The paper is NoLoCo (arXiv 2506.10911).
A row has these figures for each latency:

    exchange_s, exchange_p95_s   our exchange, including the search for a partner: mean and 95th percentile
    tree_s                       an all-reduce in a binary tree, until the last peer has the mean; calculated
    paper_pair_s                 two peers that send each other one message, twice: the paper's 2t·(1 + erf(σ/2))
    tree_over_ours, tree_over_pair   the ratios of these times
    averaged_fraction            of the exchanges that had a partner
    traffic                      messages, streams and DHT requests per peer and round
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from protocol.run.manifest import SyncSpec
from protocol.simulated.links import LinkSpec
from tests.benchmarks.results import Figures
from tests.node.toy_swarm import ToySwarm

LATENCY_S = 0.05
RATIOS = {"constant": 0.0, "varying": 2.0}
NUM_ROUNDS = 2
SYNC = SyncSpec(planned_round_s=10.0, partners=1, total_s=10 * NUM_ROUNDS)
STEP_S = 0.2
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


def measure(num_peers: int) -> Figures:
    return {name: _simulate(num_peers, ratio) for name, ratio in RATIOS.items()}


def _simulate(num_peers: int, ratio: float) -> Figures:
    """The results for one number of peers, and one ratio of the latency's standard deviation to its mean."""
    swarm = ToySwarm([STEP_S] * num_peers, sync=SYNC, link=LinkSpec(latency_s=LATENCY_S, latency_ratio=ratio))
    swarm.run()
    seconds = [event["seconds"] for event in swarm.exchanges if event["outcome"] in ("averaged", "clipped")]
    num_paired = sum(event["outcome"] != "alone" for event in swarm.exchanges)
    sigma = math.sqrt(math.log1p(ratio * ratio))
    tree_s = LATENCY_S * tree_time(num_peers, ratio)
    pair_s = LATENCY_S * 2.0 * (1.0 + math.erf(sigma / 2.0))
    return {
        "exchange_s": round(float(np.mean(seconds)), 3),
        "exchange_p95_s": round(float(np.quantile(seconds, 0.95)), 3),
        "tree_s": round(tree_s, 3),
        "paper_pair_s": round(pair_s, 3),
        "tree_over_ours": round(tree_s / float(np.mean(seconds)), 2),
        "tree_over_pair": round(tree_s / pair_s, 1),
        "averaged_fraction": round(len(seconds) / num_paired, 4),
        "traffic": {name: round(total / num_peers / NUM_ROUNDS, 1) for name, total in swarm.traffic.items()},
    }
