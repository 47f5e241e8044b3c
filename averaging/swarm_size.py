"""The effective size of the swarm, and the larger steps that it allows.

The mean of many replicas has less noise than one replica, but it moves no further. So a swarm learns faster than a single
peer only if its peers take larger steps. `Gains` says how much larger.

A peer estimates the size from the partners that it has averaged with in the last rounds, each with the weight w that it
had in the mean: size = (Σ w)² / Σ w², including the peer itself. So slow partners count as a fraction of a peer. The
directory is not used, because it also lists peers that cannot be reached, and its records are easy to fake.

False partners can raise the size only slowly and only up to MAX_SIZE. The gains of that size make a single peer learn
more slowly, but do not make it diverge (docs/decisions.md).
"""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from protocol.identity import PeerId

REMEMBERED_ROUNDS = 8
"""A partner counts for this many rounds. So with fewer partners per round, a large swarm counts as smaller. This is
intended, since its weights mix more slowly."""
MAX_SIZE = 32.0
MAX_CHANGE = math.sqrt(2.0)
"""Largest factor by which the size changes in one round."""
_MAX_LEARNING_RATE_FACTOR = 2.0
_MOMENTUM_STEP_PER_DOUBLING = 0.06


@dataclass(frozen=True, slots=True, kw_only=True)
class Gains:
    """How a peer's training differs from that of a peer alone.

    Args:
        learning_rate: factor for the inner learning rate, from 1 to 2.
        momentum_step: the multiple of the outer momentum that is added to the weights after a round, from 0 to 0.3.
        weight_decay: factor for the weight decay, from 1 down to 0.31. Larger steps would otherwise shrink the weights
            faster.
    """

    learning_rate: float
    momentum_step: float
    weight_decay: float

    @classmethod
    def for_size(cls, size: float) -> Self:
        """The gains for an effective size from 1 to MAX_SIZE. The formulas are fitted to measurements."""
        learning_rate = min(math.sqrt(size), _MAX_LEARNING_RATE_FACTOR)
        momentum_step = _MOMENTUM_STEP_PER_DOUBLING * math.log2(size)
        weight_decay = 1.0 / (learning_rate * (1.0 + 2.0 * momentum_step))
        return cls(learning_rate=learning_rate, momentum_step=momentum_step, weight_decay=weight_decay)


class SwarmSize:
    """One peer's estimate of the effective number of peers that it averages with, including itself."""

    def __init__(self) -> None:
        self.value = 1.0
        self._rounds: deque[dict[PeerId, float]] = deque(maxlen=REMEMBERED_ROUNDS)

    @property
    def gains(self) -> Gains:
        """The gains for the present size."""
        return Gains.for_size(self.value)

    def count_round(self, partners: Mapping[PeerId, float]) -> None:
        """Update the size after a round.

        Args:
            partners: each accepted partner's share of the mean, divided by our own share.
        """
        self._rounds.append(dict(partners))
        latest = {peer: weight for round in self._rounds for peer, weight in round.items()}
        weights = [1.0, *latest.values()]
        measured = sum(weights) ** 2 / sum(weight**2 for weight in weights)
        self.value = min(max(measured, self.value / MAX_CHANGE), self.value * MAX_CHANGE, MAX_SIZE)

    def state_dict(self) -> dict[str, Any]:
        """The state, in types that JSON can represent."""
        return {"value": self.value, "rounds": list(self._rounds)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self.value = float(state["value"])
        self._rounds = deque(state["rounds"], maxlen=REMEMBERED_ROUNDS)
