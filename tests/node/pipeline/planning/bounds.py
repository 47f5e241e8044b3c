"""A lower bound on the iteration time, which shows how far a plan is from the optimum at most.

The bound is the value of a linear program; `_Program` describes it.
"""

import math
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import scipy.optimize
from numpy.typing import NDArray

from node.pipeline.planning.problem import Case, Plan, orders
from node.pipeline.planning.simulate import Numbers

MAX_PATHS = 20_000_000
"""Most paths that are evaluated exactly in one round of column generation, which takes about a second."""
CLOSE = 1e-4
"""Column generation stops when the bound is below the program's value by at most this fraction of the value."""


class _Prices(NamedTuple):
    """The dual values of the constraints for each node; those of inequalities are ≤ 0."""

    start: Numbers
    visit: Numbers
    slot: Numbers
    loads: Numbers
    """[loads, nodes]"""


def lower_bound(case: Case, plan: Plan, *, seconds: float = 10.0) -> float:
    """Seconds that an iteration takes at least with any plan that has the same partition as `plan`.

    Args:
        plan: a valid plan; its paths are the first columns.
        seconds: wall time after which the bound found so far is returned.
    """
    program = _Program(case, plan)
    ends_at_s = time.perf_counter() + seconds
    best = program.shortest_trip_s
    while True:
        value, prices = program.solve()
        new, gain = program.generate(prices)
        best = max(best, value - gain)
        if not new or gain <= CLOSE * value or time.perf_counter() >= ends_at_s:
            return best
        program.columns |= new


class _Program:
    """The linear program of one case and partition.

    Its value is the bound. It minimises the iteration time T. The other variables are x_p, the number of micro-batches
    that take path p:

        Σ x_p over the paths from o                  =  starts(o)       for every node o of stage 0
        Σ x_p over the paths through v               ≤  max_visits(v)   for every node v
        Σ x_p · held(p, v)  +  slots(v) · ends(v)    ≤  slots(v) · T    a slot is held from the forward to the backward pass
        Σ x_p · load(v)  +  ends'(v)                 ≤  T               for v's CPU, uplink and downlink
        T                                            ≥  the time of a single micro-batch on the fastest path

    `held` is the time from the start of p's forward pass at v to the start of its backward pass there, if nothing has
    to wait. Before its first task and after its last one, v is idle. `ends` and `ends'` are this idle time per visit.

    There are too many paths for one program, so it is solved by column generation: each round adds, for every node of
    stage 0 and every order of stages, the path that lowers the value most. Stopping early still gives a valid bound. In
    large swarms, where even evaluating all paths takes too long, `held` uses the shortest times between stages instead
    of the times between nodes.
    """

    def __init__(self, case: Case, plan: Plan) -> None:
        self._case = case
        self._stages = [np.array(stage) for stage in plan.partition]
        self._orders = orders(case.num_stages, case.path_length, case.fixed_stages)
        self._forward = np.array(case.forward_s)
        self._both = self._forward * (1.0 + case.backward_multiplier)
        self._loss = self._forward * case.loss_multiplier
        link = np.array(case.link_s)
        np.fill_diagonal(link, 0.0)
        self._both_ways = link + link.T
        self._loads, self._slot_fraction = self._fractions(*self._ends(link))
        """See `_fractions`."""
        num_paths = sum(math.prod(len(self._stages[stage]) for stage in order) for order in self._orders)
        self._is_exact = num_paths <= MAX_PATHS
        self.shortest_trip_s = min(
            float(self._min_rest(order)[0] + self._both[self._stages[0]].min()) for order in self._orders
        )
        stage_of = {node: stage for stage, nodes in enumerate(plan.partition) for node in nodes}
        self.columns = {path: self._held_s(path, tuple(stage_of[node] for node in path)) for path in plan.paths}
        """For each path: how long a micro-batch on it occupies a slot at each of its nodes."""

    def solve(self) -> tuple[float, _Prices]:
        """The value with the current columns, and the dual values."""
        case = self._case
        origins = self._stages[0]
        through, held, begins = np.zeros((3, case.num_nodes, len(self.columns)))
        for number, (path, held_s) in enumerate(self.columns.items()):
            through[list(path), number] = 1.0
            held[list(path), number] = held_s
            begins[path[0], number] = 1.0
        slots = np.array(case.slots_per_node, dtype=float)
        held += through * self._slot_fraction[:, None]
        # The last variable is T.
        factors = np.concatenate([np.zeros(case.num_nodes), -slots, -np.ones(self._loads.size)])
        rows = np.vstack([through, held, *(through * load[:, None] for load in self._loads)])
        limits = np.zeros((2 + len(self._loads), case.num_nodes))
        limits[:3] = np.array([case.max_visits, slots * case.gap_s, np.full(case.num_nodes, case.gap_s)])
        result = scipy.optimize.linprog(
            np.append(np.zeros(len(self.columns)), 1.0),
            A_ub=np.hstack([rows, factors[:, None]]),
            b_ub=limits.reshape(-1),
            A_eq=np.hstack([begins[origins], np.zeros((len(origins), 1))]),
            b_eq=[case.starts(int(node)) for node in origins],
            bounds=[(0, None)] * len(self.columns) + [(self.shortest_trip_s, None)],
            method="highs",
        )
        assert result.status == 0, f"the given plan is feasible, but the solver failed: {result.message}"
        start = np.zeros(case.num_nodes)
        start[origins] = result.eqlin.marginals
        visit, slot, *loads = np.split(result.ineqlin.marginals, 2 + len(self._loads))
        return float(result.fun), _Prices(start, visit, slot, np.stack(loads))

    def generate(self, prices: _Prices) -> tuple[dict[tuple[int, ...], tuple[float, ...]], float]:
        """New columns that lower the value, and the most by which all missing columns together could lower it."""
        choose = self._choose_exactly if self._is_exact else self._choose_roughly
        # The cost of a visit to each node, without the time between forward and backward pass.
        visit = -prices.visit - (prices.loads * self._loads).sum(axis=0) - prices.slot * self._slot_fraction
        visit -= prices.slot * self._forward
        worst = dict.fromkeys(self._stages[0].tolist(), 0.0)
        new = {}
        for order in self._orders:
            for cost, path in choose(order, visit, prices):
                worst[path[0]] = min(worst[path[0]], cost)
                if cost < -1e-9 and path not in self.columns:
                    new[path] = self._held_s(path, order)
        return new, -sum(self._case.starts(node) * cost for node, cost in worst.items())

    def _choose_exactly(
        self, order: tuple[int, ...], visit: Numbers, prices: _Prices
    ) -> Iterator[tuple[float, tuple[int, ...]]]:
        """For every node of stage 0: the lowest reduced cost of a path with this order of stages, and that path."""
        stages = [self._stages[stage] for stage in order]
        cost: Numbers = (visit - prices.start)[stages[0]]
        held: Numbers = -prices.slot[stages[0]]  # cost per second of all slots held so far
        for before, stage in pairwise(stages):
            pause = self._both_ways[np.ix_(before, stage)] + self._both[stage]
            cost = cost[..., None] + held[..., None] * pause + visit[stage]
            held = held[..., None] - prices.slot[stage]
        closing = self._closing(stages) if len(stages) > 1 else self._loss[stages[0]]
        closing = closing.reshape((len(stages[0]), *[1] * (len(stages) - 2), *closing.shape[1:]))
        cost = (cost + held * closing).reshape(len(stages[0]), -1)
        shape = [len(stage) for stage in stages[1:]]
        for row, choice in enumerate(cost.argmin(axis=1)):
            places = (row, *(np.unravel_index(choice, shape) if shape else ()))
            yield float(cost[row, choice]), tuple(int(s[place]) for s, place in zip(stages, places, strict=True))

    def _choose_roughly(
        self, order: tuple[int, ...], visit: Numbers, prices: _Prices
    ) -> Iterator[tuple[float, tuple[int, ...]]]:
        """Like `_choose_exactly`, with the shortest times between stages, so that each node can be chosen independently."""
        costs = [
            (visit - prices.slot * rest_s)[self._stages[stage]]
            for stage, rest_s in zip(order, self._min_rest(order), strict=True)
        ]
        others = [int(self._stages[stage][cost.argmin()]) for stage, cost in zip(order[1:], costs[1:], strict=True)]
        rest = sum(float(cost.min()) for cost in costs[1:])
        for node, cost in zip(self._stages[0].tolist(), costs[0] - prices.start[self._stages[0]], strict=True):
            yield float(cost) + rest, (node, *others)

    def _held_s(self, path: tuple[int, ...], order: tuple[int, ...]) -> tuple[float, ...]:
        own = self._forward[list(path)]
        if not self._is_exact:
            return tuple((own + self._min_rest(order)).tolist())
        rest = self._loss[path[0]] + self._both_ways[path[-1], path[0]]
        held = [0.0] * len(path)
        for place in reversed(range(len(path))):
            held[place] = float(rest + own[place])
            rest += self._both[path[place]] + self._both_ways[path[place - 1], path[place]]
        return tuple(held)

    def _min_rest(self, order: tuple[int, ...]) -> Numbers:
        """The shortest time between the forward and the backward pass, for every position of an order."""
        stages = [self._stages[stage] for stage in order]
        rest = [float(self._closing(stages).min())]
        for before, stage in reversed(list(pairwise(stages))):
            rest.append(rest[-1] + float((self._both_ways[np.ix_(before, stage)] + self._both[stage]).min()))
        return np.array(rest[::-1])

    def _closing(self, stages: Sequence[NDArray[np.int64]]) -> Numbers:
        """Time from the last forward pass to the first backward pass, loss included [first stage, last stage]."""
        closing: Numbers = self._both_ways[np.ix_(stages[0], stages[-1])] + self._loss[stages[0]][:, None]
        return closing

    def _fractions(self, head: Numbers, tail: Numbers) -> tuple[Numbers, Numbers]:
        """What one visit adds to the time of a node's CPU and connections [loads, nodes], and to the time of its slots
        in addition to `held` [nodes].

        A slot cannot be used during the backward pass that frees it, because the CPU is busy. Slots are also idle
        at the start and end of an iteration, because a node computes its first forward passes one after the other, and
        its last backward passes too. These idle times, `head` and `tail` are spread over the node's maximum number of
        visits. So an unused node costs nothing.
        """
        case = self._case
        origins = self._stages[0]
        backward = self._both - self._forward
        slots = np.array(case.slots_per_node, dtype=float)
        visits = np.array(case.max_visits, dtype=float)
        visits[origins] = [case.starts(int(node)) for node in origins]
        passes = self._both + 2 * case.gap_s
        loads = [passes + (head + tail) / visits]
        loads[0][origins] += self._loss[origins] + case.gap_first_s
        if case.uplink_s and case.path_length > 1:  # every visit sends and receives two payloads
            loads.append(2.0 * np.array(case.uplink_s) + (head + self._forward) / visits)
            loads.append(2.0 * np.array(case.downlink_s) + (backward + tail) / visits)
        passes[origins] += case.gap_first_s - case.gap_s
        ends = slots * (head + tail) + slots * (slots - 1) / 2 * passes
        return np.stack(loads), ends / np.maximum(visits, slots) + backward + case.gap_s

    def _ends(self, link: Numbers) -> tuple[Numbers, Numbers]:
        """The shortest time before each node's first task, and after its last one."""
        origins = self._stages[0]
        forward = self._forward
        others = np.setdiff1d(np.arange(len(link)), origins)
        backward = self._both - forward
        head, tail = np.zeros(len(link)), np.zeros(len(link))
        if len(others):
            away = link + np.where(np.eye(len(link), dtype=bool), np.inf, 0.0)
            among = away[np.ix_(others, others)]
            least = float(away.min())
            direct = (forward[origins][:, None] + link[np.ix_(origins, others)]).min(axis=0)
            detour = forward[origins].min() + least + (forward[others][:, None] + among).min(axis=0)
            head[others] = np.minimum(direct, detour)
            direct = (link[np.ix_(others, origins)] + backward[origins]).min(axis=1)
            detour = (among + backward[others]).min(axis=1) + least + backward[origins].min()
            tail[others] = np.minimum(direct, detour)
        return head, tail
