"""Calculates which machine should hold which stages, from the machines' memory and speed. It does no input or output.

Moving a stage costs a download, so a placement is changed as little as possible:

1. `kept`: every machine keeps its stages, and one that returns gets those of its checkpoints that are missing.
2. `completed`: the other missing stages go to machines with room, but only if all of them fit.
3. `relieved`: the busiest machines give stages to others, or get a replica.

Only machines with a single stage are replicas of each other. Sharing several stages would cost traffic and gain nothing.
"""

import bisect
import hashlib
import itertools
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from protocol.run.manifest import Manifest
from protocol.run.records import MachineNote
from protocol.run.stages import packed

Holdings = dict[str, frozenset[int]]
"""The stages of each machine."""

MIN_GAIN = 1.2
"""Stages move between busy machines only if an iteration becomes this many times as fast."""
GAP_PENALTY = 0.15
"""Each gap between a machine's stages counts as this much more load, because activations must leave and come back."""


def stage_weights(manifest: Manifest) -> list[int]:
    """For each stage, the number of weights by which a token is multiplied. The head counts, and the embedding does not."""
    model = manifest.decoder
    weights = [len(layers) * model.layer_parameters for layers in model.stage_layers(manifest.pipeline.stages)]
    weights[0] += model.vocab_size * model.hidden_size
    return weights


class PlacementProblem:
    """The stages of a run, and the offers of the machines that are there now."""

    def __init__(self, manifest: Manifest, offers: Mapping[str, MachineNote]) -> None:
        self._offers = dict(sorted(offers.items()))
        self._stages = manifest.stages
        self._num_microbatches = manifest.pipeline.microbatches
        self._work = [each * manifest.pipeline.visit_fraction(s) for s, each in enumerate(stage_weights(manifest))]

    def missing(self, held: Holdings) -> set[int]:
        """The stages without a machine."""
        return set(self._stages).difference(*held.values())

    def kept(self, earlier: Mapping[str, Sequence[int]]) -> Holdings:
        """What remains of an earlier placement. The result lists every machine."""
        held = {machine: self._fitting(machine, earlier.get(machine, ())) for machine in self._offers}
        for machine, offer in self._offers.items():
            if machine not in earlier:
                held[machine] = self._fitting(machine, sorted(self.missing(held).intersection(offer.saved)))
        return held

    def completed(self, held: Holdings) -> Holdings | None:
        """A placement of all stages; None if the machines have too little memory."""
        if any(held.values()) and (found := self._taken_over(held)):
            return found
        found = self._divided() or packed(self._offers, self._stages)
        return None if self.missing(found) else self.relieved(found)

    def relieved(self, held: Holdings) -> Holdings:
        """A faster placement of all stages; `held` itself if no change pays."""
        found = held
        while better := self._best_move(found):
            found = better
        employs_spare = any(found[machine] and not held[machine] for machine in held)
        gain = self._iteration_time(held) / self._iteration_time(found)
        return found if gain >= (1.0 if employs_spare else MIN_GAIN) else held

    def backups(self, held: Holdings, machine: str) -> set[int]:
        """The stages of which `machine` keeps a copy: those that it would take over if one other machine left. The copy
        of any other stage is on a random machine that does not hold it."""
        keepers: dict[int, str] = {}
        for leaving in held:
            after = self._taken_over({each: stages for each, stages in held.items() if each != leaving}) or {}
            keepers |= {stage: each for each, stages in after.items() for stage in stages - held[each]}
        for stage in self._stages:
            drawn = {hashlib.sha256(f"{stage}/{m}".encode()).digest(): m for m in held if stage not in held[m]}
            if drawn:
                keepers.setdefault(stage, drawn[min(drawn)])
        return {stage for stage, keeper in keepers.items() if keeper == machine}

    def _fitting(self, machine: str, stages: Sequence[int]) -> frozenset[int]:
        found: frozenset[int] = frozenset()
        for stage in stages:
            if stage in self._stages and self._offers[machine].memory.fits(found | {stage}):
                found |= {stage}
        return found

    def _taken_over(self, held: Holdings) -> Holdings | None:
        """Add the missing stages, the largest first. A machine that has the weights is preferred."""
        for stage in sorted(self.missing(held), key=lambda each: (-self._size(each), each)):
            options = {machine: after for machine in held if (after := self._given(held, stage, to=machine))}
            if not options:
                return None
            ranks = {each: (not self._has_weights(each, stage), self._loads(after)) for each, after in options.items()}
            held = options[min(ranks, key=ranks.__getitem__)]
        return held

    def _divided(self) -> Holdings | None:
        """The fastest division into consecutive stages. Each machine is tried as the first, because stage 0 may be large."""
        machines = list(self._offers)
        orders = (machines[first:] + machines[:first] for first in range(len(machines)))
        return min(filter(None, map(self._divided_in_order, orders)), key=self._loads, default=None)

    def _divided_in_order(self, machines: Sequence[str]) -> Holdings | None:
        def filled(max_load: float) -> Holdings:
            held: Holdings = {}
            start = end = 0
            for machine in machines:
                offer = self._offers[machine]
                while end < len(self._stages) and offer.memory.fits(range(start, end + 1)):
                    if sum(self._work[start : end + 1]) > max_load * offer.flops:
                        break
                    end += 1
                held[machine] = frozenset(range(start, end))
                start = end
            return held

        least = sum(self._work) / sum(offer.flops for offer in self._offers.values())
        limits = [least * 1.01**step for step in range(5000)]  # enough for any ratio of speeds
        first = bisect.bisect(limits, False, key=lambda limit: not self.missing(filled(limit)))
        return filled(limits[first]) if first < len(limits) else None

    def _best_move(self, held: Holdings) -> Holdings | None:
        """The best way to relieve the busiest machine that can be relieved."""
        before = self._loads(held)
        times = self._stage_times(held)
        for busy in sorted(held, key=lambda machine: -self._load(held[machine], times)):
            best = min(self._moves(held, busy), key=self._loads, default=None)
            if best is not None and self._loads(best) < before:
                return best
        return None

    def _moves(self, held: Holdings, busy: str) -> Iterator[Holdings]:
        """Of equally good moves, those to a machine that has the weights come first."""
        pairs = itertools.product(held, sorted(held[busy], reverse=True))
        for machine, stage in sorted(pairs, key=lambda pair: not self._has_weights(*pair)):
            if stage not in held[machine] and (after := self._given(held, stage, to=machine)):
                yield after
                if after[machine] == held[busy]:  # it can be a replica instead
                    yield held | {machine: after[machine]}

    def _given(self, held: Holdings, stage: int, *, to: str) -> Holdings | None:
        """Make a machine the only holder of a stage, if that fits. If it is a replica, it gives up its present stage."""
        others = {machine: stages - {stage} for machine, stages in held.items() if machine != to}
        own = held[to].difference(*others.values()) | {stage}
        return held | others | {to: own} if self._offers[to].memory.fits(own) else None

    def _has_weights(self, machine: str, stage: int) -> bool:
        return stage in self._offers[machine].saved or stage in self._offers[machine].copies

    def _size(self, stage: int) -> int:
        return max(offer.memory.stage_bytes[stage] for offer in self._offers.values())

    def _stage_times(self, held: Holdings) -> dict[int, float]:
        """The time of each stage per micro-batch, in an arbitrary unit."""
        flops = defaultdict[int, float](float)
        for machine, stages in held.items():
            for stage in stages:
                flops[stage] += self._offers[machine].flops
        return {stage: self._work[stage] / total for stage, total in flops.items()}

    def _load(self, stages: frozenset[int], times: Mapping[int, float]) -> float:
        num_exits = sum((stage + 1) % len(self._stages) not in stages for stage in stages)
        return sum(times[stage] for stage in sorted(stages)) * (1.0 + GAP_PENALTY * max(num_exits - 1, 0))

    def _loads(self, held: Holdings) -> list[float]:
        """The time of each machine per micro-batch, the highest first. Of two such lists, the smaller one is better."""
        times = self._stage_times(held)
        return sorted((self._load(stages, times) for stages in held.values()), reverse=True)

    def _iteration_time(self, held: Holdings) -> float:
        """The first micro-batch passes all stages, and the others follow at the speed of the busiest machine."""
        return sum(self._stage_times(held).values()) + (self._num_microbatches - 1) * self._loads(held)[0]
