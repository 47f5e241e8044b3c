"""Applies the scaling law (averaging/scaling_law.py) to the peers that train now."""

import statistics
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from averaging.defence.reputations import Reputations
from averaging.scaling_law import average_fraction, drifting_size, length_factor
from averaging.standby import FixedLength
from protocol.run.records import PeerRecord, TrainerRecord, reads_data
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan

MIN_AVERAGE_FRACTION = 0.25
"""Fewer successful exchanges are a fault or an attack, for which the run should not be planned."""
_MIN_TOKENS_PER_S = 1e-6
"""Slower peers count as idle, so that no claim can cause an overflow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmScaling:
    """The trusted and verified peers; with stages, those of the first stage. `period_s` is the time of one average."""

    speeds: tuple[float, ...]
    period_s: float

    @property
    def num_peers(self) -> float:
        """See `drifting_size`."""
        return drifting_size(self.speeds)

    @property
    def tokens_per_s(self) -> float:
        return sum(self.speeds)

    def num_averages(self, tokens: float) -> float:
        """How often each weight is averaged while the swarm trains this many tokens."""
        return tokens / self.tokens_per_s / self.period_s

    def length_factor(self, tokens: float) -> float:
        """How many times these tokens the swarm needs, to reach the loss that one peer reaches with them."""
        return length_factor(self.num_peers, num_averages=self.num_averages(tokens))


def counted_trainers(records: Iterable[PeerRecord], reputations: Reputations) -> list[TrainerRecord]:
    """The trusted and verified peers that train on data."""
    return [
        record
        for record in records
        if isinstance(record, TrainerRecord) and record.state == "training" and reads_data(record.stage)
        if record.is_trusted or reputations.is_verified(record.peer)
    ]


def counted_speed(record: TrainerRecord, reputations: Reputations) -> float:
    """A peer's tokens per second. Those of a public peer are limited by its audit, and are 0 without one."""
    speed = record.tokens_per_s
    if not record.is_trusted:
        speed = min(speed, reputations.max_tokens_per_s(record.peer))
    return speed if speed >= _MIN_TOKENS_PER_S else 0.0


def swarm_scaling(
    records: Collection[TrainerRecord], facts: RunFacts, *, reputations: Reputations
) -> SwarmScaling | None:
    """None if no speed is known, or if the law does not apply. It is for peers that share their data and average."""
    plan = exchange_plan(facts.manifest)
    trainers = counted_trainers(records, reputations)
    speeds = tuple(filter(None, (counted_speed(record, reputations) for record in trainers)))
    if not (speeds and facts.manifest.shard_index and plan.num_partners):
        return None
    measured = [r.average_fraction for r in trainers if r.is_trusted and r.average_fraction is not None]
    fraction = statistics.fmean(measured or [average_fraction(plan.num_partners, num_peers=max(len(speeds), 2))])
    period_s = plan.num_slices * facts.times.newest_s / max(fraction, MIN_AVERAGE_FRACTION)
    return SwarmScaling(speeds=speeds, period_s=period_s)


def fixed_length(facts: RunFacts, swarm: SwarmScaling) -> FixedLength | None:
    """None if no peer may stand by: the run has no end, or its peers hold stages."""
    sync = facts.manifest.sync
    length = facts.control.length(facts.manifest)
    if not (length.total_tokens or length.total_s) or facts.manifest.stages:
        return None
    if facts.control.has_default_length(facts.manifest):
        return FixedLength(
            total_tokens=sync.max_tokens, total_s=0.0, period_s=swarm.period_s, lone_tokens=sync.total_tokens
        )
    return FixedLength(total_tokens=length.total_tokens, total_s=length.total_s, period_s=swarm.period_s)
