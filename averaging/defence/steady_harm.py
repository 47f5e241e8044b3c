"""Finds public partners whose updates look normal one by one, but always pull in the same direction.

Let d be a partner's slice minus ours. Honest differences are mostly new in each period, because both peers move towards
their mean and then train on other data. Two cosines show a steady pull:

    persistence   between d and the decayed sum of this partner's earlier d; it counts less if d is shrinking,
                  because two peers that were far apart need several exchanges to meet
    growth        between d and the weights themselves; this finds weights that are scaled up or down

The excess over what honest partners reach is added up for each slice, and never falls below 0 (CUSUM, Page 1954). So
good behaviour is no credit for later, and good slices do not hide an attack on another one. Only a small secret random
projection of each sum is kept. Harm below the allowed cosines, and harm in a new direction each time, is not found.
"""

import hashlib
import math
import random
from collections.abc import Iterable
from dataclasses import dataclass

import torch
from torch import Tensor

from averaging.config import HarmConfig
from kernels import lattice
from protocol.helpers.bounded_table import BoundedTable, Priority
from protocol.identity import PeerId

MAX_REMEMBERED = 128
_NUM_BUCKETS = 256
_NUM_ROWS = 4
"""A projection has this many values per bucket. With 1024 values, the error of a cosine is about 0.03."""


def secret_of(weights: Tensor) -> int:
    """A seed that partners cannot predict, since they get our weights only rounded. It depends on values from all parts of
    `weights` (fp32 [N]), because some parts never change in training."""
    digest = hashlib.sha256(weights[:: max(len(weights) // 1021, 1) | 1].numpy().tobytes()).digest()
    return int.from_bytes(digest[:7], "big")


@dataclass(slots=True, kw_only=True)
class _History:
    """The history of one partner and one slice."""

    directions: Tensor
    """The decayed sum of the projected differences, each of length 1."""
    last_distance: float = 0.0
    excess: float = 0.0


class SteadyHarm:
    """The history of one slice. It is not saved, so it begins again with each training phase."""

    def __init__(self, config: HarmConfig) -> None:
        self._config = config
        self._seed: int | None = None
        self._partners = BoundedTable[PeerId, _History](
            MAX_REMEMBERED, priority_of=lambda _, history: Priority(rank=history.excess)
        )

    def excess(self, peer: PeerId) -> float:
        """The summed excess of a partner's cosines."""
        history = self._partners.get(peer)
        return 0.0 if history is None else history.excess

    def is_due(self, peer: PeerId, *, base: Tensor, pace: float) -> bool:
        """Whether to measure this update. With short rounds, a secret random choice keeps the number per second the same."""
        return random.Random(f"{secret_of(base)} {peer}").random() * pace < 1.0

    def count(self, peer: PeerId, difference: Tensor, *, base: Tensor, token_ratio: float) -> None:
        """Add an update that was used.

        Args:
            difference: the partner's weights minus `base`, fp32 [N].
            token_ratio: its tokens divided by ours. Between unequal peers, the slower one honestly lags all the time.
        """
        config = self._config
        if not (distance := _norm(difference)):
            return
        direction = torch.nn.functional.normalize(self._project(difference, base), dim=0, eps=1e-30)
        history = self._partners.get(peer) or _History(directions=torch.zeros_like(direction))
        persistence = float(torch.cosine_similarity(direction, history.directions, dim=0))
        persistence *= distance / max(distance, history.last_distance)
        excess = max(persistence - config.max_persistence, _growth(difference, base) - config.max_growth)
        history.excess = max(history.excess + excess * min(token_ratio, 1.0, 2.0 / token_ratio), 0.0)
        history.directions.mul_(config.decay).add_(direction)
        history.last_distance = distance
        self._partners[peer] = history

    def forget(self, peers: Iterable[PeerId] | None = None) -> None:
        """Forget these partners, or all of them."""
        for peer in list(self._partners if peers is None else peers):
            self._partners.pop(peer, None)

    def _project(self, difference: Tensor, base: Tensor) -> Tensor:
        """Each block is multiplied by the same random rows, and added to a random bucket with a random sign."""
        if self._seed is None:
            self._seed = secret_of(base)
        dice = torch.Generator().manual_seed(self._seed)
        rows = torch.randn(lattice.BLOCK, _NUM_ROWS, generator=dice)
        whole, rest = torch.tensor_split(difference, (len(difference) - len(difference) % lattice.BLOCK,))
        parts = torch.cat((whole.view(-1, lattice.BLOCK) @ rows, rest[None] @ rows[: len(rest)]))
        parts *= torch.randint(2, (len(parts), 1), generator=dice) * 2 - 1
        buckets = torch.randperm(len(parts), generator=dice) % _NUM_BUCKETS
        return torch.zeros(_NUM_BUCKETS, _NUM_ROWS).index_add_(0, buckets, parts).view(-1)


def _growth(difference: Tensor, base: Tensor) -> float:
    """The size of the cosine between the difference and the midpoint of both peers. It is 0 if their norms are equal."""
    product, distance = float(difference @ base), _norm(difference)
    midpoint = math.sqrt(max(_norm(base) ** 2 + product + distance**2 / 4, 1e-30))
    return min(abs(product + distance**2 / 2) / (distance * midpoint), 1.0)


def _norm(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector))
