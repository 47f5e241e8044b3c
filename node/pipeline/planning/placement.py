"""Searches for the placement with the shortest simulated iteration, within the machines' memory.

Slow links need no rule of their own: the simulated time is shortest if they get the stages that are skipped
most. The cost also includes what the time does not show: downloads of weights, and avoidable traffic.

Only machines with a single stage are replicas of each other, which limits the traffic for averaging.
"""

import asyncio
import bisect
import functools
import hashlib
import itertools
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from node.pipeline.planning.annealing import Annealing
from node.pipeline.planning.simulate import num_simulations
from node.pipeline.planning.swarm_costs import choose_routing, swarm_costs, total_work, transfers_s
from protocol.run.manifest import Manifest
from protocol.run.records import MachineNote, MachineRecord
from protocol.run.stages import offers_of, pack_stages

Holdings = dict[str, frozenset[int]]
"""The stages of each machine, by its `IdTail`."""
Offers = Mapping[str, MachineNote]

MOVE_COST = 0.1
"""Moving all stages counts like an iteration that is longer by this fraction."""
WAITING_COST = 10.0
"""The cost, in iterations, of each avoidable download for which the whole pipeline would wait."""
TRAFFIC_COST = 0.5
"""The cost, in iterations, of twice the traffic that the run announces. Interleaved stages have smaller
bubbles, but send more."""
SPARE_TOLERANCE = 0.02
"""A spare machine gets a stage unless that makes an iteration longer by this fraction."""
MOVES_PER_CHOICE = 30
"""The length of a search, per machine and stage."""
MAX_MOVES = 1500
MAX_TASKS = 3_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ProposedPlacement:
    """The best placement found.

    Args:
        stages: lists every machine.
        before_s: expected seconds for `pipeline.microbatches` micro-batches at present; infinite if a stage is missing.
        after_s: the same with `stages`.
    """

    stages: Holdings
    before_s: float
    after_s: float


async def plan_placement(
    records: Iterable[MachineRecord], manifest: Manifest, *, held: Mapping[str, Collection[int]], may_move: bool
) -> ProposedPlacement | None:
    """Place all stages on the machines among these live nodes; None if they have too little memory.

    The search runs in a thread, and equal arguments give equal results.

    Args:
        held: the present placement.
        may_move: if False, only missing stages are placed, unless they fit in no other way.
    """
    records = [*records]
    if not (offers := offers_of(records, manifest.stages)):
        return None
    present = fitting(offers, held)
    return await asyncio.to_thread(lambda: _PlacementSearch(records, manifest, present, may_move=may_move).propose())


def fitting(offers: Offers, held: Mapping[str, Collection[int]]) -> Holdings:
    """For each offering machine, as many of its stages as still fit."""
    found: Holdings = dict.fromkeys(offers, frozenset())
    for machine, offer in offers.items():
        for stage in sorted(held.get(machine, ())):
            if stage < len(offer.memory.stage_bytes) and offer.memory.fits(found[machine] | {stage}):
                found[machine] |= {stage}
    return found


def backup_stages(offers: Offers, held: Mapping[str, Collection[int]]) -> Holdings:
    """The stages of which each machine keeps a copy: those that it could take over if one other machine left. The copy
    of any other stage is on a random machine that does not hold it. Speeds do not count, so that backups rarely move."""
    present = fitting(offers, held)
    keepers: dict[int, str] = {}
    for leaving, stages in present.items():
        others = {machine: own for machine, own in present.items() if machine != leaving}
        after = _take_over(offers, others, stages.difference(*others.values())) or {}
        keepers |= {stage: machine for machine, own in after.items() for stage in own - present[machine]}
    for stage in range(max((len(offer.memory.stage_bytes) for offer in offers.values()), default=0)):
        if drawn := {hashlib.sha256(f"{stage}/{m}".encode()).digest(): m for m in present if stage not in present[m]}:
            keepers.setdefault(stage, drawn[min(drawn)])
    return {machine: frozenset(stage for stage in keepers if keepers[stage] == machine) for machine in offers}


def _take_over(offers: Offers, held: Holdings, missing: Iterable[int]) -> Holdings | None:
    """Give each missing stage to a machine with room: one with its weights, or else a spare, or else a neighbour."""
    for stage in sorted(missing):
        shared = _replicated(held)
        ranks = [
            (_download(offers[machine], stage), bool(own), own.isdisjoint({stage - 1, stage + 1}), len(own), machine)
            for machine, own in held.items()
            if offers[machine].memory.fits(own - shared | {stage})
        ]
        if not ranks:
            return None
        held = _give(held, {stage}, to=min(ranks)[-1])
    return held


def _give(held: Holdings, stages: Collection[int], *, to: str) -> Holdings:
    """Make a machine the only holder of these stages. If it is a replica, it gives up its present stage."""
    others = {machine: own.difference(stages) for machine, own in held.items()}
    return others | {to: (held[to] - _replicated(held)).union(stages)}


def _replicated(held: Holdings) -> set[int]:
    return {stage for stage, count in Counter(stage for own in held.values() for stage in own).items() if count > 1}


def _download(offer: MachineNote, stage: int) -> float:
    """The effort of getting a stage's weights, from 0 to 1. A backup may be out of date."""
    return 0.0 if stage in offer.saved else 0.5 if stage in offer.copies else 1.0


class _PlacementSearch(Annealing[Holdings]):
    """All its `Holdings` list the machines in the order of the nodes."""

    _temperatures = 0.08, 0.002

    def __init__(
        self, records: Sequence[MachineRecord], manifest: Manifest, present: Holdings, *, may_move: bool
    ) -> None:
        self._offers = offers_of(records, manifest.stages)
        super().__init__(swarm_costs(records, manifest, {m: offer.flops for m, offer in self._offers.items()}), seed=0)
        spec = manifest.pipeline
        self._stages = manifest.stages
        self._fractions = [*map(spec.visit_fraction, self._stages)]
        self._patterns = spec.patterns
        self._machines = [*self._offers]
        self._present = present
        self._missing = set(self._stages).difference(*present.values())
        self._easiest = [min(_download(offer, stage) for offer in self._offers.values()) for stage in self._stages]
        self._may_move = may_move
        self._moves = self._shift, self._rotate, self._swap_machines, self._swap_stages, self._replicate, self._reorder
        self._simulated = functools.cache(self._simulate)
        self._cost = self._best_cost = math.inf

    def propose(self) -> ProposedPlacement | None:
        """Search from the best of a few simple placements."""
        nodes = range(len(self._machines))
        starts = [_take_over(self._offers, self._present, self._missing), pack_stages(self._offers, self._stages)]
        for key in (functools.partial(transfers_s, self._costs), self._costs.forward_s.__getitem__):
            order = sorted(nodes, key=key)
            starts += [self._divide(order[: math.ceil(len(order) * eighths / 8)]) for eighths in range(1, 9)]
        for start in filter(None, starts):
            if len(frozenset().union(*start.values())) == len(self._stages):
                self._try(self._present | start, self._cost)
                self._try(self._add_replicas(self._present | start), self._cost)
        if self._cost == math.inf:
            return None
        plans = choose_routing(self._simulator, [*self._held.values()], self._patterns[-1:]).plans
        affordable = num_simulations(plans[0], max_tasks=MAX_TASKS) // (len(plans) * len(self._patterns))
        useful = MOVES_PER_CHOICE * (len(nodes) - 1) * len(self._stages)
        self.run(max_moves=min(useful, MAX_MOVES, affordable))
        before_s = math.inf if self._missing else self._simulated(*self._present.values())[0]
        after_s, _ = self._simulated(*self._best.values())
        return ProposedPlacement(stages=self._best, before_s=before_s, after_s=after_s)

    def _try(self, held: Holdings, limit: float, /) -> None:
        if all(not own or self._offers[machine].memory.fits(own) for machine, own in held.items()):
            seconds, traffic = self._simulated(*held.values())
            cost = seconds * (1.0 + TRAFFIC_COST * traffic + self._penalty(held))
            if cost <= limit:
                self._held = held
                self._cost = cost
            if cost < self._best_cost:
                self._best = held
                self._best_cost = cost

    def _simulate(self, *held: frozenset[int]) -> tuple[float, float]:
        """The seconds, and how much more is sent than if no micro-batch came to a machine twice."""
        _, plans, iteration_s = choose_routing(self._simulator, held, self._patterns)
        paths = [[plan.hosts[peer] for peer in path] for plan in plans for path in set(plan.paths)]
        num_hops = sum(one != other for path in paths for one, other in itertools.pairwise([*path, path[0]]))
        traffic = max(num_hops / sum(len(set(path)) for path in paths) - 1.0, 0.0)
        return iteration_s * self._costs.microbatches_per_node / len(plans[0].paths), traffic

    def _penalty(self, held: Holdings) -> float:
        move_cost = MOVE_COST / len(self._stages)
        penalty = sum(not own for own in held.values()) * (move_cost + SPARE_TOLERANCE / len(held))
        for machine, own in held.items():
            for stage in own - self._present[machine]:
                download = _download(self._offers[machine], stage)
                if stage in self._missing:
                    penalty += move_cost + WAITING_COST * (download - self._easiest[stage])
                else:
                    penalty += move_cost * max(download, 0.5) if self._may_move else WAITING_COST**4
        return penalty

    def _divide(self, order: Sequence[int]) -> Holdings | None:
        """Give consecutive stages to these nodes, so that the busiest device or connection has the least work."""
        costs = self._costs
        work = [self._fractions[stage] * total_work(costs, stage) for stage in self._stages]

        def fill(limit_s: float) -> Holdings | None:
            held: Holdings = dict.fromkeys(self._machines, frozenset())
            start = end = 0
            for node in order:
                while end < len(work) and self._offers[self._machines[node]].memory.fits(range(start, end + 1)):
                    sending_s = transfers_s(costs, node) * min(sum(self._fractions[start : end + 1]), 1.0)
                    if max(costs.forward_s[node] * sum(work[start : end + 1]), sending_s) > limit_s:
                        break
                    end += 1
                held[self._machines[node]] = frozenset(range(start, end))
                start = end
            return held if end == len(work) else None

        exponents = range(-1000, 1000)  # for limits from 1e-13 to 1e13 seconds
        min_exponent = exponents.start + bisect.bisect(
            exponents, False, key=lambda exponent: bool(fill(1.03**exponent))
        )
        return fill(1.03**min_exponent)

    def _add_replicas(self, held: Holdings) -> Holdings:
        """Each spare machine becomes a replica of the stage that has the least speed for its work."""
        for spare in [machine for machine, own in held.items() if not own]:
            speeds: dict[frozenset[int], float] = {}
            for machine, own in held.items():
                if len(own) == 1 and self._offers[spare].memory.fits(own):
                    work = self._fractions[min(own)] * total_work(self._costs, min(own))
                    speeds[own] = speeds.get(own, 0.0) + self._offers[machine].flops / work
            held = held | {spare: min(speeds, key=speeds.__getitem__, default=frozenset())}
        return held

    # ---- moves

    def _shift(self) -> Holdings:
        """A machine gives its first or last stages to another one, often to the holder of the adjacent stage."""
        step = self._rng.choice((-1, 1))
        own = sorted(self._rng.choice([own for own in self._held.values() if own]))[::step]
        adjacent = (own[0] - step) % len(self._stages)
        neighbours = [machine for machine, stages in self._held.items() if adjacent in stages]
        receiver = self._rng.choice(self._rng.choice((neighbours, self._machines)))
        return _give(self._held, own[: 1 + self._random(len(own))], to=receiver)

    def _rotate(self) -> Holdings:
        """The stages form a ring, because a micro-batch returns to stage 0."""
        step = self._rng.choice((-1, 1))
        return {m: frozenset((stage + step) % len(self._stages) for stage in own) for m, own in self._held.items()}

    def _swap_machines(self) -> Holdings:
        one, other = self._rng.sample(self._machines, 2)
        return self._held | {one: self._held[other], other: self._held[one]}

    def _swap_stages(self) -> Holdings:
        pair = frozenset(self._rng.sample(self._stages, 2))
        return {machine: own ^ pair if len(own & pair) == 1 else own for machine, own in self._held.items()}

    def _replicate(self) -> Holdings | None:
        """A spare or a replica becomes a spare, or a replica of any machine with a single stage."""
        shared = _replicated(self._held)
        free = [machine for machine, own in self._held.items() if own <= shared]
        choices = [frozenset[int](), *(own for own in self._held.values() if len(own) == 1)]
        return self._held | {self._rng.choice(free): self._rng.choice(choices)} if free else None

    def _reorder(self) -> Holdings | None:
        """One machine gets another place in the pipeline, and the stages are divided again."""
        firsts = [min(own, default=math.inf) for own in self._held.values()]
        firsts[self._random(len(firsts))] = self._rng.uniform(-1, len(self._stages))
        return self._divide(sorted(range(len(firsts)), key=firsts.__getitem__))
