"""A scaling law for local SGD: how much faster than its fastest peer a swarm reaches a loss.

Replicas drift apart between two averages, so the number of averages limits what a swarm gains. Its
*efficiency* is what its tokens are worth, relative to those of one peer. With N peers, and P averages
of each weight in the whole run:

    efficiency = 1 / (1 + 1 / L² + (N − 2) / L),   where L = 1 + P / AVERAGES_PER_SPEEDUP
    speed-up   = efficiency × the speed of all peers / the speed of the fastest

The second peer costs little, because two peers agree after each exchange. Each further one costs 1 / L.
Unless it is very slow, a slow peer costs almost as much as a fast one (`drifting_size`), but it adds less
speed. So it can lower the speed-up (standby.py). P counts the exchanges that succeed (`average_fraction`).

The law was fitted to models of up to 1M parameters and the default outer optimizer
(docs/reference/benchmarks.md). Larger models probably lose less (arXiv 2505.23725).
"""

import math
from collections.abc import Sequence

AVERAGES_PER_SPEEDUP = 10.9
"""`python -m tests.figures.law` fits this to the stored results."""
PARTNERS_PER_AVERAGE = 2
MIN_EFFICIENCY = 0.5
"""Below this, twice as many peers gain at most about a third in the same time."""
CAVEAT = "by a scaling law that was measured on tiny models"


def effective_size(weights: Sequence[float]) -> float:
    """The number of equal peers whose mean has as much noise as a mean with these weights. One must be above 0."""
    largest = max(weights)
    relative = [weight / largest for weight in weights]  # the squares of claimed speeds could overflow
    return sum(relative) ** 2 / sum(weight**2 for weight in relative)


def drifting_size(speeds: Sequence[float]) -> float:
    """N for peers with these speeds. A replica's random drift grows with the square root of its training."""
    return max(effective_size([math.sqrt(speed) for speed in speeds]), 1.0)  # also after rounding


def average_fraction(num_exchanges: float, *, num_peers: int) -> float:
    """The part of one average that a round gives a peer, if this many of its exchanges succeed. There are at least two peers."""
    return min(num_exchanges / min(PARTNERS_PER_AVERAGE, num_peers - 1), 1.0)


def efficiency(num_peers: float, *, num_averages: float, averages_per_speedup: float = AVERAGES_PER_SPEEDUP) -> float:
    """What a token of this swarm is worth, relative to that of a lone peer; 1 / N for peers that never average."""
    limit = 1.0 + num_averages / averages_per_speedup
    second = min(num_peers - 1.0, 1.0)
    return 1.0 / (1.0 + (second / limit + num_peers - 1.0 - second) / limit)


def speedup(
    speeds: Sequence[float], *, num_averages: float, averages_per_speedup: float = AVERAGES_PER_SPEEDUP
) -> float:
    """How many times longer the fastest of these peers alone needs to reach their loss."""
    worth = efficiency(drifting_size(speeds), num_averages=num_averages, averages_per_speedup=averages_per_speedup)
    return worth * sum(speeds) / max(speeds)


def is_saturated(num_peers: float, *, num_averages: float) -> bool:
    """Whether further peers add little."""
    return efficiency(num_peers, num_averages=num_averages) < MIN_EFFICIENCY


def averages_for(worth: float, *, num_peers: float) -> float:
    """The averages with which two or more peers reach the efficiency `worth`, which is below 1. This inverts `efficiency`."""
    further = num_peers - 2.0
    cost = 1.0 / worth - 1.0
    limit = (further + math.sqrt(further**2 + 4.0 * cost)) / (2.0 * cost)
    return AVERAGES_PER_SPEEDUP * (limit - 1.0)


def length_factor(num_peers: float, *, num_averages: float) -> float:
    """How many times the tokens of one peer a swarm needs for the same loss; from 1 to `num_peers`.

    `num_averages` is for the tokens of one peer. The longer run has more, so this solves factor · efficiency(factor · P) = 1.
    """
    low, high = 1.0, num_peers
    while high > low * (1.0 + 1e-9):
        middle = math.sqrt(low * high)
        if middle * efficiency(num_peers, num_averages=middle * num_averages) < 1.0:
            low = middle
        else:
            high = middle
    return float(high)
