"""Applies the scaling law (averaging/scaling_law.py) to the peers that train now."""

from collections.abc import Collection
from dataclasses import dataclass

from averaging.defence.reputations import Reputations
from averaging.pace import full_average_s
from averaging.scaling_law import effective_size, length_factor
from node.swarm.census import counted_speeds
from protocol.run.records import TrainerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan

_MIN_TOKENS_PER_S = 1e-6
"""Slower peers are left out, so that no claim can cause an overflow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmScaling:
    """The trusted and verified peers; with stages, those of the first stage. `num_peers` is their effective number."""

    num_peers: float
    tokens_per_s: float
    period_s: float

    def num_averages(self, tokens: float) -> float:
        """How often each weight is averaged while the swarm trains this many tokens."""
        return tokens / self.tokens_per_s / self.period_s

    def length_factor(self, tokens: float) -> float:
        """How many times these tokens the swarm needs, to reach the loss that one peer reaches with them."""
        return length_factor(self.num_peers, num_averages=self.num_averages(tokens))


def swarm_scaling(
    records: Collection[TrainerRecord], facts: RunFacts, *, reputations: Reputations
) -> SwarmScaling | None:
    """None if no speed is known, or if the law does not apply. It is for peers that share their data and average."""
    plan = exchange_plan(facts.manifest)
    speeds = [speed for speed in counted_speeds(records, reputations) if speed >= _MIN_TOKENS_PER_S]
    if not (speeds and facts.manifest.shard_index and plan.num_partners):
        return None
    average_s = facts.times.newest_s
    if facts.control.has_automatic_pace(facts.manifest):
        average_s = full_average_s(facts.manifest, records, round_s=average_s)
    num_peers = max(effective_size(speeds), 1.0)  # rounding must not give an efficiency above 1
    return SwarmScaling(num_peers=num_peers, tokens_per_s=sum(speeds), period_s=plan.num_slices * average_s)
