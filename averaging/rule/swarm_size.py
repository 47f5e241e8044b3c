"""The effective size of the swarm. protocol/run/step_rule.py turns it into a higher learning rate and outer momentum.

A peer estimates the size from its trusted and verified partners of the last rounds, each with the weight w that it
had in the mean: size = (Σ w)² / Σ w², including the peer itself. So slow partners count as a fraction of a peer. The
directory is not used, because it also lists peers that cannot be reached, and its records are easy to fake.

A slow peer takes smaller or fewer steps, and also counts little in the mean, so it would contribute almost nothing.
Therefore it raises its learning rate further (`Gains.slow_peer`).

False partners can raise all these values only slowly and only up to their limits. A single peer at these limits
learns more slowly than with its own settings, but does not diverge: a tiny model ends at 3.04 instead of 2.90.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

from averaging.config import DEFAULT_CONFIG, SwarmSizeConfig
from averaging.scaling_law import effective_size
from protocol.identity import PeerId
from protocol.run.step_rule import Gains, swarm_gains


class SwarmSize:
    """One peer's estimate of the effective number of peers that it averages with, including itself."""

    def __init__(
        self, config: SwarmSizeConfig = DEFAULT_CONFIG.swarm_size, *, inner_optimizer: str | None = None
    ) -> None:
        self._config = config
        self._inner_optimizer = inner_optimizer
        self.value = 1.0
        self.steps_per_period = 0.0
        """This peer's recent number of inner steps between two averages of a weight."""
        self._slowness = 1.0
        """The speed of our fastest recent partners, divided by our own speed."""
        self._rounds: deque[dict[PeerId, float]] = deque(maxlen=self._config.num_remembered_rounds)

    @property
    def gains(self) -> Gains:
        """The gains for the present size."""
        return swarm_gains(
            self.value, slowness=self._slowness, steps_per_period=self.steps_per_period, optimizer=self._inner_optimizer
        )

    def count_round(self, partners: Mapping[PeerId, float]) -> None:
        """Update the size after a round.

        Args:
            partners: each accepted partner's fraction of the mean, divided by our own.
        """
        self._rounds.append(dict(partners))
        latest = {peer: weight for round in self._rounds for peer, weight in round.items()}
        weights = [1.0, *(min(weight, self._config.max_slowness) for weight in latest.values())]
        self.value = self._towards(self.value, min(effective_size(weights), self._config.max_size))
        # The second highest value counts, because this peer may have paused in one round, or a partner may have lied.
        fastest = sorted([1.0, 1.0, *(max(round.values(), default=1.0) for round in self._rounds)])[-2]
        self._slowness = self._towards(self._slowness, min(fastest, self._config.max_slowness))

    def state_dict(self) -> dict[str, Any]:
        """The state, in types that JSON can represent."""
        return {"value": self.value, "slowness": self._slowness, "rounds": list(self._rounds)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self.value = float(state["value"])
        self._slowness = float(state["slowness"])
        self._rounds = deque(state["rounds"], maxlen=self._config.num_remembered_rounds)

    def _towards(self, value: float, target: float) -> float:
        return min(max(target, value / self._config.max_change_per_round), value * self._config.max_change_per_round)
