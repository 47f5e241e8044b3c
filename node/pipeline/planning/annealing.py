"""The optimizer: simulated annealing, and its moves for paths. placement.py has the moves for machines with several stages.

Every move leads to a valid plan, whose whole iteration is simulated. This is fast enough because the
highest acceptable cost is drawn before the simulation, which stops as soon as it must exceed that
cost.
"""

import math
import random
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from node.pipeline.planning.problem import Case, Costs, Plan, orders
from node.pipeline.planning.simulate import PADDING, Simulator, path_table

MEAN_WEIGHT = 0.1
"""Weight of the micro-batches' mean end time in the cost, which decides between plans with equal iteration times."""
MIN_MEAN_LEFT = 0.7
"""Assumed limit: no single move lowers the mean end time below this fraction of its current value."""
FOCUS = 0.1
"""Fraction of the moves that change the micro-batch that ends last."""
TRIES = 8
"""Attempts of a move to find a change that is allowed."""
UNLIMITED = 1 << 62

Changes = dict[int, list[int]]
"""New paths by micro-batch."""


class Annealing[Move](ABC):
    """A search that draws moves, and accepts a worse solution with a probability that falls over time."""

    _temperatures: tuple[float, float]
    """At the start and at the end, as fractions of the cost."""
    _cost: float
    _moves: Sequence[Callable[[], Move | None]]
    """Each returns None if it finds nothing to change."""

    def __init__(self, costs: Costs, seed: int) -> None:
        self._costs = costs
        self._rng = random.Random(seed)
        self._simulator = Simulator(costs)

    def run(self, *, seconds: float = math.inf, max_moves: int = UNLIMITED) -> None:
        """Search until one of the limits is reached. Without `seconds`, the result is repeatable."""
        hottest, coldest = self._temperatures
        started_s = time.perf_counter()
        for number in range(max_moves):
            fraction = max((time.perf_counter() - started_s) / max(seconds, 1e-9), number / max_moves)
            if fraction >= 1.0:
                return
            if move := self._rng.choice(self._moves)():
                temperature = hottest * (coldest / hottest) ** fraction
                self._try(move, self._cost * (1.0 - temperature * math.log(1.0 - self._rng.random())))

    @abstractmethod
    def _try(self, move: Move, limit: float, /) -> None:
        """Make the move if the cost is then at most `limit`."""

    def _random(self, limit: int) -> int:
        return int(self._rng.random() * limit)


def improve(
    costs: Costs, plan: Plan, *, seconds: float = math.inf, seed: int = 0, max_moves: int = UNLIMITED
) -> tuple[Plan, int]:
    """Improve the paths of a valid plan. Returns the best plan found, and the number of simulated iterations."""
    search = _PathSearch(costs, plan, seed)
    search.run(seconds=seconds, max_moves=max_moves)
    return search.best, search.num_evaluations


class _PathSearch(Annealing[Changes]):
    """The current plan, and the moves that change it. Only in a `Case` can the number of visits to a stage change."""

    _temperatures = 0.004, 0.0003

    def __init__(self, costs: Costs, plan: Plan, seed: int) -> None:
        super().__init__(costs, seed)
        self._simulator.place(plan)
        self._paths = [list(path) for path in plan.paths]
        self._table = path_table(self._paths)
        self._stage_of = plan.stage_of
        self._visits = np.bincount(np.concatenate(self._paths), minlength=len(self._stage_of)).tolist()
        self._exchanged: tuple[int, int] | None = None
        """The two nodes that exchange their stages in the current move, if any."""
        self._orders: dict[frozenset[int], list[tuple[int, ...]]] = defaultdict(list)
        if isinstance(costs, Case):
            self._case = costs
            for order in orders(costs.num_stages, costs.path_length, costs.fixed_stages):
                self._orders[frozenset(order)].append(order)
            self._moves = self._moves_for_case()
        else:
            used = (tuple(self._stage_of[peer] for peer in path) for path in plan.paths)
            self._orders.update({frozenset(order): [order] for order in used})
            self._moves = self._exchange_tails, self._choose_replica
        self.num_evaluations = 1
        self.best = plan
        self._new_ends = np.zeros(len(self._paths))
        self._best_s = self._simulator.run(self._table, ends=self._new_ends)
        self._ends = self._new_ends.copy()
        self._cost = self._cost_of(self._best_s)

    def _try(self, changes: Changes, limit: float, /) -> None:
        self._fill_table(changes)
        self.num_evaluations += 1
        spare_s = MEAN_WEIGHT * MIN_MEAN_LEFT * float(self._ends.mean())
        seconds = self._simulator.run(self._table, cutoff_s=limit - spare_s, ends=self._new_ends)
        cost = self._cost_of(seconds)
        if seconds < math.inf and cost <= limit:
            self._accept(changes, seconds, cost)
        else:
            self._fill_table({number: self._paths[number] for number in changes})
        self._exchanged = None

    def _cost_of(self, seconds: float) -> float:
        return seconds + MEAN_WEIGHT * float(self._new_ends.mean())

    def _fill_table(self, paths: Mapping[int, Sequence[int]]) -> None:
        for number, path in paths.items():
            self._table[number] = [*path, *[PADDING] * (self._table.shape[1] - len(path))]

    def _accept(self, changes: Changes, seconds: float, cost: float) -> None:
        for number, path in changes.items():
            for node in self._paths[number]:
                self._visits[node] -= 1
            for node in path:
                self._visits[node] += 1
            self._paths[number] = path
        if self._exchanged is not None:
            a, b = self._exchanged
            self._stage_of[a], self._stage_of[b] = self._stage_of[b], self._stage_of[a]
        self._cost = cost
        self._ends, self._new_ends = self._new_ends, self._ends
        if seconds < self._best_s:
            self._best_s = seconds
            stages = range(self._costs.num_stages)
            partition = tuple(tuple(sorted(n for n, s in self._stage_of.items() if s == stage)) for stage in stages)
            self.best = Plan(partition, tuple(map(tuple, self._paths)), self.best.hosts)

    # ---- moves: each returns the changed paths, or None if it found nothing to change

    def _moves_for_case(self) -> list[Callable[[], Changes | None]]:
        case = self._case
        weights = {
            self._exchange_tails: 3,
            self._reorder: 2 if any(len(orders) > 1 for orders in self._orders.values()) else 0,
            self._replace: 4 if sum(case.max_visits) > sum(self._visits) else 0,
            self._exchange_stages: 2 if case.partition is None and case.num_stages > 1 else 0,
        }
        return [move for move, weight in weights.items() for _ in range(weight)]

    def _exchange_tails(self) -> Changes | None:
        """Two micro-batches exchange the rest of their paths after a random position."""
        for _ in range(TRIES):
            first, second = self._pick(), self._random(len(self._paths))
            one, other = self._paths[first], self._paths[second]
            cut = 1 + self._random(max(1, len(one) - 1))
            if first != second and one[cut:] != other[cut:]:
                changes = self._allowed({first: one[:cut] + other[cut:], second: other[:cut] + one[cut:]})
                if changes:
                    return changes
        return None

    def _choose_replica(self) -> Changes | None:
        """One micro-batch visits another peer of the same stage."""
        number = self._pick()
        path = self._paths[number]
        place = 1 + self._random(len(path) - 1)
        peer = self._rng.choice(self.best.partition[self._stage_of[path[place]]])
        return None if peer in path else {number: [*path[:place], peer, *path[place + 1 :]]}

    def _reorder(self) -> Changes | None:
        """One micro-batch visits its stages in another order."""
        number = self._pick()
        node_of = {self._stage_of[node]: node for node in self._paths[number]}
        path = [node_of[stage] for stage in self._rng.choice(self._orders[frozenset(node_of)])]
        return {number: path} if path != self._paths[number] else None

    def _replace(self) -> Changes | None:
        """One micro-batch visits another node, which has visits left."""
        for _ in range(TRIES):
            node = self._random(self._case.num_nodes)
            number = self._random(len(self._paths))
            stage = self._stage_of[node]
            path = self._paths[number]
            if stage == 0 or self._visits[node] >= self._case.max_visits[node] or node in path:
                continue
            # The new node replaces the path's node in the same stage, or else any node except the first.
            stages = [self._stage_of[node] for node in path]
            place = stages.index(stage) if stage in stages else 1 + self._random(max(1, len(path) - 1))
            if place < len(path) and (changes := self._allowed({number: [*path[:place], node, *path[place + 1 :]]})):
                return changes
        return None

    def _exchange_stages(self) -> Changes | None:
        """Two nodes exchange their stages and all their visits."""
        case = self._case
        stage_of = self._stage_of
        visits = self._visits
        a, b = self._random(case.num_nodes), self._random(case.num_nodes)
        if stage_of[a] == stage_of[b] or visits[a] > case.max_visits[b] or visits[b] > case.max_visits[a]:
            return None
        if 0 in (stage_of[a], stage_of[b]) and case.starts(a) != case.starts(b):
            return None
        self._exchanged = (a, b) if visits[a] or visits[b] else None
        other = {a: b, b: a}
        return {
            number: [other.get(node, node) for node in path]
            for number, path in enumerate(self._paths)
            if a in path or b in path
        }

    def _pick(self) -> int:
        """A random micro-batch, or sometimes the micro-batch that ends last."""
        return int(self._ends.argmax()) if self._rng.random() < FOCUS else self._random(len(self._paths))

    def _allowed(self, changes: Changes) -> Changes | None:
        """Sort the stages of each path whose order is not allowed; None if the sorted order is not allowed either."""
        for number, path in changes.items():
            stages = tuple(self._stage_of[node] for node in path)
            allowed = self._orders.get(frozenset(stages), ())
            if stages not in allowed:
                if tuple(sorted(stages)) not in allowed:
                    return None
                changes[number] = sorted(path, key=self._stage_of.__getitem__)
        return changes
