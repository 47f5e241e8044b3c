"""A scaling law for local SGD: how much faster than one peer a swarm reaches a loss.

Replicas drift apart between two averages, so the number of averages limits what a swarm gains.
With N equal peers, and P averages of each weight in the whole run, the speed-up S follows Amdahl's law:

    S = N / (1 + (N − 1) / L),   where the limit is L = 1 + P / AVERAGES_PER_SPEEDUP

So S is exactly 1 for one peer, and for peers that never average. S / N is the swarm's *efficiency*:
what its tokens are worth, relative to those of one peer. Where rounds have room for only one of two
partners, two of them count as one average (`full_average_s` in pace.py).

The law was fitted to models of up to 1M parameters and the default outer optimizer
(docs/benchmarks.md). Larger models probably lose less (arXiv 2505.23725).
"""

import math
from collections.abc import Sequence

AVERAGES_PER_SPEEDUP = 12.0
"""`python -m tests.figures.law` fits this to the stored results."""
MIN_EFFICIENCY = 0.5
"""Below this, twice as many peers gain at most about a third in the same time."""
CAVEAT = "by a scaling law that was measured on tiny models"


def effective_size(weights: Sequence[float]) -> float:
    """The number of equal peers whose mean has as much noise as a mean with these weights. One must be above 0."""
    largest = max(weights)
    relative = [weight / largest for weight in weights]  # the squares of claimed speeds could overflow
    return sum(relative) ** 2 / sum(weight**2 for weight in relative)


def speedup(num_peers: float, *, num_averages: float, averages_per_speedup: float = AVERAGES_PER_SPEEDUP) -> float:
    """How many times longer one peer needs to reach the swarm's loss."""
    limit = 1.0 + num_averages / averages_per_speedup
    return num_peers / (1.0 + (num_peers - 1.0) / limit)


def is_saturated(num_peers: float, *, num_averages: float) -> bool:
    """Whether further peers add little."""
    return speedup(num_peers, num_averages=num_averages) < MIN_EFFICIENCY * num_peers


def length_factor(num_peers: float, *, num_averages: float) -> float:
    """How many times the tokens of one peer a swarm needs for the same loss; from 1 to `num_peers`.

    `num_averages` is for the tokens of one peer. The longer run has more, so this solves factor · S(N, factor · P) = N.
    """
    gain = num_averages / AVERAGES_PER_SPEEDUP
    others = num_peers - 1.0
    return 1.0 + 2.0 * others / (1.0 + gain + math.sqrt((1.0 + gain) ** 2 + 4.0 * gain * others))
