"""The pairs that the matchers must find, computed in one place."""

import itertools
from collections.abc import Iterable

from averaging.matchmaking.pairing import priority
from protocol.identity import PeerId

SEED = b"run"


def greedy_matching(peers: Iterable[PeerId], attempt: int, seed: bytes = SEED) -> dict[PeerId, PeerId]:
    """The expected pairs: all possible ones by falling priority, without those that contain a peer already paired."""
    left, partners = set(peers), dict[PeerId, PeerId]()
    for a, b in sorted(itertools.combinations(left, 2), key=lambda pair: priority(seed, attempt, *pair), reverse=True):
        if a in left and b in left:
            partners |= {a: b, b: a}
            left -= {a, b}
    return partners
