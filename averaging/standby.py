"""Chooses the peers that stand by, because the run is too short for them.

A peer *helps* if the swarm reaches a loss sooner with it, by the scaling law (scaling_law.py). In a short run, many slow
peers do not: their drift costs more than their tokens add. If the length is in tokens, they also use up data and time.

A default length promises the model of a lone peer, and grows with the swarm up to a limit. If a crowd would need more
than that, its slowest peers stand by, also if they are as fast as the others.

The choice changes only for a clear gain, but all peers return as soon as they do hardly any harm. So noise in the measured
speeds does not make it alternate. All functions are pure; node/swarm/standby_setter.py applies them.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

from averaging.scaling_law import drifting_size, length_factor, speedup
from protocol.identity import PeerId

MIN_GAIN = 1.15
"""Another choice must raise the speed-up by this factor. That is a little more than the law's usual error."""
NEGLIGIBLE_GAIN = 1.03
"""All peers return when standing by gains less than this."""
MIN_TRAINERS = 2
"""A lone peer has long rounds and no exchanges, so it would not show how often a swarm can average."""
SLOW_FRACTION = 1 / 3
"""Only a peer below this fraction of the highest speed begins to stand by. The harm was measured at 1/4 and below."""
RETURN_FRACTION = 1 / 2
"""From this fraction on, it trains again in any case."""
_SIZE_STEP = 1.25
"""The numbers of trainers that are compared grow by this factor."""
_MAX_LENGTH_FACTOR = 1e6


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedLength:
    """A run's length, and the time of one average of each weight. The limit that does not apply is 0."""

    total_tokens: float
    total_s: float
    period_s: float
    lone_tokens: float = 0.0
    """The default length, if the run has one. `total_tokens` is then the most to which it can grow."""

    def needed_tokens(self, speeds: Sequence[float]) -> float:
        """The tokens with which peers of these speeds learn as much as one peer does from `lone_tokens`."""
        num_averages = self.lone_tokens / sum(speeds) / self.period_s
        return self.lone_tokens * length_factor(drifting_size(speeds), num_averages=num_averages)

    def num_averages(self, tokens_per_s: float) -> float:
        return min(self.total_tokens / tokens_per_s or math.inf, self.total_s or math.inf) / self.period_s

    def longer(self, factor: float) -> Self:
        return replace(self, total_tokens=factor * self.total_tokens, total_s=factor * self.total_s)


def choose_standby(
    speeds: Mapping[PeerId, float],
    *,
    standing_by: Collection[PeerId],
    needed: Collection[PeerId],
    length: FixedLength,
    public: Collection[PeerId] = (),
) -> set[PeerId]:
    """The peers that should stand by from now on.

    Args:
        speeds: the tokens per second of all trusted and verified peers, each above 0, also of those that stand by.
        standing_by: the last choice.
        needed: the peers that must train at any speed.
        public: these take the place of a trusted peer only if that has less than SLOW_FRACTION of their speed.
    """
    if length.lone_tokens:
        ranks = {
            peer: speed * (SLOW_FRACTION if peer in public else 1.0)
            for peer, speed in speeds.items()
            if peer not in needed
        }
        return _choose_surplus(speeds, standing_by=standing_by, ranks=ranks, length=length)
    fastest = max(speeds.values(), default=0.0)

    def may_stand_by(peer: PeerId) -> bool:
        fraction = RETURN_FRACTION if peer in standing_by else SLOW_FRACTION
        return peer not in needed and speeds[peer] < fraction * fastest

    def speedup_without(peers: Collection[PeerId]) -> float:
        others = [speed for peer, speed in speeds.items() if peer not in peers]
        return speedup(others, num_averages=length.num_averages(sum(others)))

    slow = sorted(filter(may_stand_by, speeds), key=lambda peer: (speeds[peer], peer))
    if not (slow := slow[: max(len(speeds) - MIN_TRAINERS, 0)]):
        return set()
    present = {peer for peer in slow if peer in standing_by}
    if NEGLIGIBLE_GAIN * speedup_without(()) >= speedup_without(present):
        present = set()
    best = max(_choices(slow, num_peers=len(speeds)), key=speedup_without)
    return best if speedup_without(best) > MIN_GAIN * speedup_without(present) else present


def _choose_surplus(
    speeds: Mapping[PeerId, float],
    *,
    standing_by: Collection[PeerId],
    ranks: Mapping[PeerId, float],
    length: FixedLength,
) -> set[PeerId]:
    """The fewest peers without which a default length can grow enough. They are those with the lowest `ranks`."""

    def rank(peer: PeerId) -> tuple[float, PeerId]:
        return ranks[peer] * (RETURN_FRACTION if peer in standing_by else 1.0), peer

    def shortage(peers: Collection[PeerId]) -> float:
        others = [speed for peer, speed in speeds.items() if peer not in peers]
        return length.needed_tokens(others) / length.total_tokens

    slow = sorted(ranks, key=rank)[: max(len(speeds) - MIN_TRAINERS, 0)]
    if not slow:
        return set()
    choices = [set(), *reversed(_choices(slow, num_peers=len(speeds)))]
    best = next((choice for choice in choices if shortage(choice) <= NEGLIGIBLE_GAIN), choices[-1])
    present = {peer for peer in slow if peer in standing_by}
    return best if len(best) < len(present) or shortage(present) > MIN_GAIN else present


def _choices(slowest_first: Sequence[PeerId], *, num_peers: int) -> list[set[PeerId]]:
    choices = []
    num_trainers = num_peers - len(slowest_first)
    while num_trainers < num_peers:
        choices.append(set(slowest_first[: num_peers - num_trainers]))
        num_trainers = math.ceil(_SIZE_STEP * num_trainers)
    return choices


def length_for_all(
    speeds: Mapping[PeerId, float], *, standing_by: Collection[PeerId], length: FixedLength
) -> FixedLength:
    """A length at which all these peers train, with a margin for changes of their speeds."""
    if length.lone_tokens:
        length = replace(length, total_tokens=length.needed_tokens([*speeds.values()]), lone_tokens=0.0)
        standing_by = ()
    factor = 1.0
    while factor < _MAX_LENGTH_FACTOR and choose_standby(
        speeds, standing_by=standing_by, needed=(), length=length.longer(factor)
    ):
        factor *= _SIZE_STEP
    return length.longer(_SIZE_STEP * factor)
