"""Improves a plan by simulated annealing.

Every move leads to a valid plan, whose whole iteration is simulated. This is fast enough because the
highest acceptable cost is drawn before the simulation, which stops as soon as it must exceed that
cost.
"""

import math
import random
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from node.pipeline.planning.problem import Case, Plan, orders
from node.pipeline.planning.simulate import Simulator

HOTTEST, COLDEST = 0.004, 0.0003
"""Temperatures at the start and at the end, as fractions of the iteration time."""
MEAN_WEIGHT = 0.1
"""Weight of the micro-batches' mean end time in the cost, which decides between plans with equal iteration times."""
MIN_MEAN_LEFT = 0.7
"""Assumed limit: no single move lowers the mean end time below this fraction of its current value."""
FOCUS = 0.1
"""Fraction of the moves that change the micro-batch that ends last."""
TRIES = 8
"""Attempts of a move to find a change that is allowed."""
STEPS_PER_POLL = 16
"""Moves between two readings of the clock."""
UNLIMITED = 1 << 62

Changes = dict[int, list[int]]
"""New paths by micro-batch."""


def improve(case: Case, plan: Plan, *, seconds: float, seed: int = 0, max_moves: int = UNLIMITED) -> tuple[Plan, int]:
    """Improve a plan by simulated annealing.

    Args:
        plan: a valid plan.
        seconds: wall time after which the search ends.
        max_moves: moves after which the search ends. Each move simulates at most one iteration. A search that ends by
            this limit and not by `seconds` is repeatable.

    Returns:
        The best plan found, and the number of iterations that were simulated.
    """
    annealing = _Annealing(case, plan, seed)
    started_s = time.perf_counter()
    fraction = 0.0
    while fraction < 1.0:
        for _ in range(STEPS_PER_POLL):
            annealing.step(HOTTEST * (COLDEST / HOTTEST) ** fraction)
        elapsed_s = time.perf_counter() - started_s
        fraction = max(elapsed_s / max(seconds, 1e-9), annealing.num_steps / max(max_moves, 1))
    return annealing.best, annealing.num_evaluations


class _Annealing:
    """The current plan, and the moves that change it."""

    def __init__(self, case: Case, plan: Plan, seed: int) -> None:
        self._case = case
        self._rng = random.Random(seed)
        self._simulator = Simulator(case)
        self._paths = [list(path) for path in plan.paths]
        self._table = np.array(self._paths, dtype=np.int32)  # the paths in the form that the simulator takes
        self._stage_of = {node: stage for stage, nodes in enumerate(plan.partition) for node in nodes}
        self._visits = np.bincount(self._table.reshape(-1), minlength=case.num_nodes).tolist()
        self._exchanged: tuple[int, int] | None = None
        """The two nodes that exchange their stages in the current move, if any."""
        self._orders: dict[frozenset[int], list[tuple[int, ...]]] = defaultdict(list)
        for order in orders(case.num_stages, case.path_length, case.fixed_stages):
            self._orders[frozenset(order)].append(order)
        self._moves = self._choose_moves()
        self.num_steps = 0
        self.num_evaluations = 1
        self.best = plan
        self._new_ends = np.zeros(len(self._paths))
        self._best_s = self._simulator.run(self._table, ends=self._new_ends)
        self._ends = self._new_ends.copy()
        self._cost = self._cost_of(self._best_s)

    def step(self, temperature: float) -> None:
        """Try one move; `temperature` is a fraction of the current cost."""
        self.num_steps += 1
        self._exchanged = None
        changes = self._rng.choice(self._moves)()
        if not changes:
            return
        self._fill_table(changes)
        limit = self._cost * (1.0 - temperature * math.log(1.0 - self._rng.random()))
        self.num_evaluations += 1
        spare_s = MEAN_WEIGHT * MIN_MEAN_LEFT * float(self._ends.mean())
        seconds = self._simulator.run(self._table, cutoff_s=limit - spare_s, ends=self._new_ends)
        cost = self._cost_of(seconds)
        if seconds < math.inf and cost <= limit:
            self._accept(changes, seconds, cost)
        else:
            self._fill_table({number: self._paths[number] for number in changes})

    def _cost_of(self, seconds: float) -> float:
        return seconds + MEAN_WEIGHT * float(self._new_ends.mean())

    def _fill_table(self, paths: Mapping[int, Sequence[int]]) -> None:
        for number, path in paths.items():
            self._table[number] = path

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
            stages = range(self._case.num_stages)
            partition = tuple(tuple(sorted(n for n, s in self._stage_of.items() if s == stage)) for stage in stages)
            self.best = Plan(partition, tuple(map(tuple, self._paths)))

    # ---- moves: each returns the changed paths, or None if it found nothing to change

    def _choose_moves(self) -> list[Callable[[], Changes | None]]:
        case = self._case
        weights = {
            self._exchange_tails: 3,
            self._reorder: 2 if any(len(each) > 1 for each in self._orders.values()) else 0,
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
            stages = [self._stage_of[each] for each in path]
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
        self._exchanged = (a, b)
        other = {a: b, b: a}
        return {
            number: [other.get(node, node) for node in path]
            for number, path in enumerate(self._paths)
            if a in path or b in path
        }

    def _random(self, limit: int) -> int:
        return int(self._rng.random() * limit)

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
