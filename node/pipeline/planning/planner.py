"""Search for a good plan: `construct` makes a valid plan, `improve` makes it better, `solve` does both on all cores.

`construct` makes three decisions, one after the other:

    stages    each node gets a stage, the fastest node first, so that all stages are about equally fast
    orders    an integer program chooses how many microbatches visit the stages in each of the allowed orders
    nodes     at each position of the paths, an assignment problem chooses the node for every microbatch

`improve` is simulated annealing. Every move leads to a valid plan, whose whole iteration is simulated. This is fast
enough because the highest acceptable cost is drawn before the simulation, which stops as soon as it must exceed that
cost.

`lower_bound` shows how far a plan is from the optimum at most.
"""

import math
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import pairwise
from multiprocessing import get_context
from typing import NamedTuple

import numpy as np
import scipy  # scipy.optimize is loaded at its first use, because most peers need no plan
from numpy.typing import NDArray

from node.pipeline.planning.problem import Case, Partition, Plan, orders
from node.pipeline.planning.simulate import Done, Numbers, Simulator, expected_s, simulate, variants
from protocol.errors import UserError

HOTTEST, COLDEST = 0.004, 0.0003
"""Temperatures at the start and at the end, as shares of the iteration time."""
MEAN_WEIGHT = 0.1
"""Weight of the microbatches' mean end time in the cost, which decides between plans with equal iteration times."""
MIN_MEAN_LEFT = 0.7
"""Assumed limit: no single move lowers the mean end time below this share of its current value."""
FOCUS = 0.1
"""Share of the moves that change the microbatch that ends last."""
TRIES = 8
"""Attempts of a move to find a change that is allowed."""
STEPS_PER_LOOK = 16
"""Moves between two readings of the clock."""
NUM_STARTS = 3
"""Number of initial plans per process."""
SHORT_SEARCH_SHARE = 0.3
"""Share of the time for short searches from several initial plans; the best result gets the rest of the time."""
UNLIMITED = 1 << 62

Changes = dict[int, list[int]]
"""New paths by microbatch."""
MAX_PATHS = 20_000_000
"""Most paths that are evaluated exactly in one round of column generation, which takes about a second."""
CLOSE = 1e-4
"""Column generation stops when the bound is below the program's value by at most this share of the value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Solution:
    """The result of a search.

    Args:
        bound_s: a lower bound on `iteration_s` for all plans with the same partition.
        solver_s: wall time of the search, without the computation of the bound.
        num_evaluations: number of simulated iterations.
    """

    plan: Plan
    iteration_s: float
    bound_s: float
    solver_s: float
    num_evaluations: int
    timeline: list[Done]

    @property
    def gap(self) -> float:
        """How much longer than the shortest possible iteration this one is at most, as a share of the bound."""
        return self.iteration_s / self.bound_s - 1.0


def solve(case: Case, *, seconds: float, seed: int = 0) -> Solution:
    """Search for a good plan, with one process per processor core.

    Args:
        seconds: wall time of the search.

    Raises:
        UserError: no plan is possible, or microbatches wait for each other forever in every plan found.
    """
    started_s, ends_at_s = time.perf_counter(), time.time() + seconds
    number = os.cpu_count() or 1
    starts = [construct(case, seed=seed + index) for index in range(NUM_STARTS * number)]
    jobs = [(case, starts[index::number], ends_at_s, seed + index) for index in range(number)]
    if number == 1:
        found = [search(*jobs[0])]
    else:
        with ProcessPoolExecutor(number, mp_context=get_context("spawn")) as pool:
            found = list(pool.map(search, *zip(*jobs, strict=True)))
    solver_s = time.perf_counter() - started_s
    plan, _ = min(found, key=lambda each: expected_s(case, each[0]))
    iteration_s = expected_s(case, plan)
    if iteration_s == math.inf:
        raise UserError(
            f"{case.name}: in every plan found, microbatches wait for each other's slots forever; raise slots_per_node"
        )
    return Solution(
        plan=plan,
        iteration_s=iteration_s,
        bound_s=lower_bound(case, plan),
        solver_s=solver_s,
        num_evaluations=sum(count for _, count in found),
        timeline=simulate(case, plan)[1],
    )


def search(
    case: Case, starts: Sequence[Plan], ends_at_s: float, seed: int, max_moves: int = UNLIMITED
) -> tuple[Plan, int]:
    """Improve several initial plans for a short time, then the best result for the rest of the time. See `improve`.

    Args:
        ends_at_s: Unix time of the end. Not a duration, because a new process may take a while to start.
    """
    seconds, share = max(0.0, ends_at_s - time.time()), SHORT_SEARCH_SHARE / len(starts)
    found = [
        improve(case, plan, seconds=share * seconds, seed=seed + number, max_moves=int(share * max_moves))
        for number, plan in enumerate(starts)
    ]
    best = min((plan for plan, _ in found), key=lambda plan: simulate(case, plan)[0])
    rest = 1.0 - SHORT_SEARCH_SHARE
    last, count = improve(case, best, seconds=rest * seconds, seed=seed + len(starts), max_moves=int(rest * max_moves))
    return last, count + sum(each for _, each in found)


# ---- the initial plan


def construct(case: Case, *, seed: int = 0) -> Plan:
    """Make a valid plan.

    Raises:
        UserError: the microbatches need more visits than `max_visits` allows.
    """
    rng = random.Random(seed)
    partition = case.partition or _choose_partition(case, rng)
    starts = [node for node in partition[0] for _ in range(case.starts(node))]
    if any(case.starts(node) > case.max_visits[node] for node in partition[0]):
        raise _too_few_visits(case)
    rng.shuffle(starts)
    chosen = _choose_orders(case, partition, len(starts))
    rng.shuffle(chosen)
    paths = [[node] for node in starts]
    visits_left = list(case.max_visits)
    for position in range(1, case.path_length):
        by_stage = defaultdict(list)
        for path, order in zip(paths, chosen, strict=True):
            by_stage[order[position]].append(path)
        for stage, waiting in by_stage.items():
            _assign(case, partition[stage], waiting, visits_left)
    rng.shuffle(paths)
    return Plan(partition, tuple(map(tuple, paths)))


def _choose_partition(case: Case, rng: random.Random) -> Partition:
    """Give each node a stage: the fastest node left goes to the stage that has the least speed per place so far."""
    speeds = [0.0] * case.num_stages
    stages: list[list[int]] = [[] for _ in speeds]
    for node in sorted(rng.sample(range(case.num_nodes), case.num_nodes), key=case.forward_s.__getitem__):
        with_room = [stage for stage, size in enumerate(case.stage_sizes) if len(stages[stage]) < size]
        stage = min(with_room, key=lambda each: (speeds[each] / case.stage_sizes[each], rng.random()))
        stages[stage].append(node)
        speeds[stage] += 1.0 / case.forward_s[node]
    return tuple(tuple(sorted(stage)) for stage in stages)


def _choose_orders(case: Case, partition: Partition, num_microbatches: int) -> list[tuple[int, ...]]:
    """An order of stages for every microbatch, with the least total transfer time that `max_visits` allows."""
    optimize, choices = scipy.optimize, orders(case.num_stages, case.path_length)
    link_s = np.asarray(case.link_s)
    between = np.array([[link_s[np.ix_(a, b)].mean() for b in partition] for a in partition])
    costs = [sum(between[a, b] + between[b, a] for a, b in (*pairwise(order), (order[-1], 0))) for order in choices]
    constraints = [optimize.LinearConstraint(np.ones((1, len(choices))), num_microbatches, num_microbatches)]
    if case.num_stages > 1:
        visits = np.array([[stage in order for order in choices] for stage in range(1, case.num_stages)], dtype=float)
        limits = [sum(case.max_visits[node] for node in stage) for stage in partition[1:]]
        constraints.append(optimize.LinearConstraint(visits, ub=limits))
    bounds = optimize.Bounds(lb=0)
    result = optimize.milp(costs, integrality=np.ones(len(choices)), bounds=bounds, constraints=constraints)
    if result.x is None:
        raise _too_few_visits(case)
    return [order for order, number in zip(choices, result.x, strict=True) for _ in range(round(number))]


def _too_few_visits(case: Case) -> UserError:
    return UserError(
        f"{case.name}: paths of {case.path_length} stages need more visits than max_visits allows; "
        "raise max_visits, or lower path_length"
    )


def _assign(case: Case, nodes: Sequence[int], paths: Sequence[list[int]], visits_left: list[int]) -> None:
    """Append one of these nodes to every path."""
    # Each further visit to the same node costs more, so that nodes are used evenly.
    places = [(node, turn) for node in nodes for turn in range(visits_left[node])]
    costs = [
        [
            case.link_s[path[-1]][node] + case.link_s[node][path[-1]] + turn * case.forward_s[node]
            for node, turn in places
        ]
        for path in paths
    ]
    for row, column in zip(*scipy.optimize.linear_sum_assignment(np.array(costs)), strict=True):
        node = places[column][0]
        paths[row].append(node)
        visits_left[node] -= 1


# ---- a better plan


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
    started_s, share = time.perf_counter(), 0.0
    while share < 1.0:
        for _ in range(STEPS_PER_LOOK):
            annealing.step(HOTTEST * (COLDEST / HOTTEST) ** share)
        elapsed_s = time.perf_counter() - started_s
        share = max(elapsed_s / max(seconds, 1e-9), annealing.num_steps / max(max_moves, 1))
    return annealing.best, annealing.num_evaluations


class _Annealing:
    """The current plan, and the moves that change it."""

    def __init__(self, case: Case, plan: Plan, seed: int) -> None:
        self._case, self._rng, self._simulator = case, random.Random(seed), Simulator(case)
        self._paths = [list(path) for path in plan.paths]
        self._table = np.array(self._paths, dtype=np.int32)  # the paths in the form that the simulator takes
        self._stage_of = {node: stage for stage, nodes in enumerate(plan.partition) for node in nodes}
        self._visits = np.bincount(self._table.reshape(-1), minlength=case.num_nodes).tolist()
        self._exchanged: tuple[int, int] | None = None
        """The two nodes that exchange their stages in the current move, if any."""
        self._orders: dict[frozenset[int], list[tuple[int, ...]]] = defaultdict(list)
        for order in orders(case.num_stages, case.path_length):
            self._orders[frozenset(order)].append(order)
        self._moves = self._choose_moves()
        self.num_steps, self.num_evaluations, self.best = 0, 1, plan
        self._new_ends = np.zeros(len(self._paths))
        self._best_s = self._simulator.run(self._table, ends=self._new_ends)
        self._ends, self._cost = self._new_ends.copy(), self._cost_of(self._best_s)

    def step(self, temperature: float) -> None:
        """Try one move; `temperature` is a share of the current cost."""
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
        self._cost, self._ends, self._new_ends = cost, self._new_ends, self._ends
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
        """Two microbatches exchange the rest of their paths after a random position."""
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
        """One microbatch visits its stages in another order."""
        number = self._pick()
        node_of = {self._stage_of[node]: node for node in self._paths[number]}
        path = [node_of[stage] for stage in self._rng.choice(self._orders[frozenset(node_of)])]
        return {number: path} if path != self._paths[number] else None

    def _replace(self) -> Changes | None:
        """One microbatch visits another node, which has visits left."""
        for _ in range(TRIES):
            node, number = self._random(self._case.num_nodes), self._random(len(self._paths))
            stage, path = self._stage_of[node], self._paths[number]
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
        case, stage_of, visits = self._case, self._stage_of, self._visits
        a, b = self._random(case.num_nodes), self._random(case.num_nodes)
        if stage_of[a] == stage_of[b] or visits[a] > case.max_visits[b] or visits[b] > case.max_visits[a]:
            return None
        if 0 in (stage_of[a], stage_of[b]) and case.starts(a) != case.starts(b):
            return None
        self._exchanged, other = (a, b), {a: b, b: a}
        return {
            number: [other.get(node, node) for node in path]
            for number, path in enumerate(self._paths)
            if a in path or b in path
        }

    def _random(self, limit: int) -> int:
        return int(self._rng.random() * limit)

    def _pick(self) -> int:
        """A random microbatch, or sometimes the microbatch that ends last."""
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


# ---- plans for a live swarm
# Plans are computed in a separate process. This code is not in plans.py, because that module loads torch.

SEARCH_S = 4.0
MOVES_PER_MICROBATCH, MAX_TASKS = 500, 20_000_000
"""Limits of one search: moves per microbatch, and simulated tasks in total. A search that ends by them and not by
SEARCH_S is repeatable, which simulated swarms need."""
MIN_FACTOR, MAX_FACTOR, TRIED_FACTOR = 0.75, 1.5, 1.25
"""For `transfer_factor`: the range of its result, and the factor of its second simulation."""


def with_slower_links(case: Case, factor: float) -> Case:
    """The same case with all transfer times multiplied by `factor`."""
    return case.scaled(links=factor, lines=factor)


def transfer_factor(ran: Iterable[tuple[Case, Plan, float]]) -> float:
    """Estimate the ratio of real to predicted transfer times from measured iterations.

    The simulated time is nearly linear in this factor, so two simulations are enough. The result is 1 if `ran` is
    empty, if transfers take no time, or if the simulated iteration never ends.

    Args:
        ran: cases, plans, and the measured seconds per iteration.
    """
    measured_s = exact_s = slower_s = 0.0
    for case, plan, seconds in ran:
        measured_s += seconds
        exact_s += expected_s(case, plan)
        slower_s += expected_s(with_slower_links(case, TRIED_FACTOR), plan)
    if not exact_s < slower_s < math.inf:
        return 1.0
    factor = 1.0 + (TRIED_FACTOR - 1.0) * (measured_s - exact_s) / (slower_s - exact_s)
    return min(max(factor, MIN_FACTOR), MAX_FACTOR)


def make_plan(case: Case, incumbent: Plan | None, *, seed: int, took_s: float | None = None) -> tuple[Plan, float]:
    """Search for a plan; returns the plan and its expected seconds per iteration.

    Args:
        incumbent: the current plan, if it fits the case.
        took_s: measured seconds per iteration with the incumbent, if known.

    Raises:
        UserError: no plan is possible.
    """
    if incumbent is not None and took_s is not None:
        case = with_slower_links(case, transfer_factor([(case, incumbent, took_s)]))
    starts = [construct(case, seed=seed), construct(case, seed=seed + 1), *([] if incumbent is None else [incumbent])]
    num_microbatches = len(starts[0].paths)
    tasks = (2 * case.path_length + 1) * num_microbatches
    limit = min(MOVES_PER_MICROBATCH * num_microbatches, MAX_TASKS // tasks)
    plan, _ = search(case, starts, time.time() + SEARCH_S, seed, max_moves=limit)
    return plan, expected_s(case, plan)


# ---- the lower bound ----


class _Prices(NamedTuple):
    """The dual values of the constraints for each node; those of inequalities are ≤ 0."""

    start: Numbers
    visit: Numbers
    slot: Numbers
    loads: Numbers
    """[loads, nodes]"""


def lower_bound(case: Case, plan: Plan, *, seconds: float = 10.0) -> float:
    """Seconds that an iteration takes at least with any plan that has the same partition as `plan`.

    If the case has a `spread`, the bound holds for the mean over its variants.

    Args:
        plan: a valid plan; its paths are the first columns.
        seconds: wall time after which the bound found so far is returned.
    """
    drawn = variants(case)
    return sum(_lower_bound(each, plan, seconds / len(drawn)) for each in drawn) / len(drawn) + case.closing_s


def _lower_bound(case: Case, plan: Plan, seconds: float) -> float:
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

    Its value is the bound. It minimises the iteration time T. The other variables are x_p, the number of microbatches
    that take path p:

        Σ x_p over the paths from o                  =  starts(o)       for every node o of stage 0
        Σ x_p over the paths through v               ≤  max_visits(v)   for every node v
        Σ x_p · held(p, v)  +  slots(v) · ends(v)    ≤  slots(v) · T    a slot is held from the forward to the backward pass
        Σ x_p · load(v)  +  ends'(v)                 ≤  T               for v's processor, uplink and downlink
        T                                            ≥  the time of a single microbatch on the fastest path

    `held` is the time from the start of p's forward pass at v to the start of its backward pass there, if nothing has
    to wait. Before its first task and after its last one, v is idle. `ends` and `ends'` are this idle time per visit.

    There are too many paths for one program, so it is solved by column generation: each round adds, for every node of
    stage 0 and every order of stages, the path that lowers the value most. Stopping early still gives a valid bound. In
    large swarms, where even evaluating all paths takes too long, `held` uses the shortest times between stages instead
    of the times between nodes.
    """

    def __init__(self, case: Case, plan: Plan) -> None:
        self._case, self._stages = case, [np.array(stage) for stage in plan.partition]
        self._orders = orders(case.num_stages, case.path_length)
        self._forward = np.array(case.forward_s)
        self._both = self._forward * (1.0 + case.backward_multiplier)
        self._loss = self._forward * case.loss_multiplier
        link = np.array(case.link_s)
        np.fill_diagonal(link, 0.0)
        self._both_ways = link + link.T
        self._loads, self._slot_share = self._shares(*self._ends(link))
        """See `_shares`."""
        num_paths = sum(math.prod(len(self._stages[stage]) for stage in order) for order in self._orders)
        self._is_exact = num_paths <= MAX_PATHS
        self.shortest_trip_s = min(
            float(self._least_rest(order)[0] + self._both[self._stages[0]].min()) for order in self._orders
        )
        stage_of = {node: stage for stage, nodes in enumerate(plan.partition) for node in nodes}
        self.columns = {path: self._held_s(path, tuple(stage_of[node] for node in path)) for path in plan.paths}
        """For each path: how long a microbatch on it occupies a slot at each of its nodes."""

    def solve(self) -> tuple[float, _Prices]:
        """The value with the current columns, and the dual values."""
        case, origins = self._case, self._stages[0]
        through, held, begins = np.zeros((3, case.num_nodes, len(self.columns)))
        for number, (path, held_s) in enumerate(self.columns.items()):
            through[list(path), number] = 1.0
            held[list(path), number] = held_s
            begins[path[0], number] = 1.0
        slots = np.array(case.slots_per_node, dtype=float)
        held += through * self._slot_share[:, None]
        # The last variable is T.
        factors = np.concatenate([np.zeros(case.num_nodes), -slots, -np.ones(self._loads.size)])
        rows = np.vstack([through, held, *(through * load[:, None] for load in self._loads)])
        limits = np.zeros((2 + len(self._loads), case.num_nodes))
        limits[:3] = case.max_visits, slots * case.gap_s, np.full(case.num_nodes, case.gap_s)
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
        visit = -prices.visit - (prices.loads * self._loads).sum(axis=0) - prices.slot * self._slot_share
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
        """The same with the shortest times between stages, so that each node can be chosen independently."""
        costs = [
            (visit - prices.slot * rest_s)[self._stages[stage]]
            for stage, rest_s in zip(order, self._least_rest(order), strict=True)
        ]
        others = [int(self._stages[stage][cost.argmin()]) for stage, cost in zip(order[1:], costs[1:], strict=True)]
        rest = sum(float(cost.min()) for cost in costs[1:])
        for node, cost in zip(self._stages[0].tolist(), costs[0] - prices.start[self._stages[0]], strict=True):
            yield float(cost) + rest, (node, *others)

    def _held_s(self, path: tuple[int, ...], order: tuple[int, ...]) -> tuple[float, ...]:
        own = self._forward[list(path)]
        if not self._is_exact:
            return tuple((own + self._least_rest(order)).tolist())
        rest, held = self._loss[path[0]] + self._both_ways[path[-1], path[0]], [0.0] * len(path)
        for place in reversed(range(len(path))):
            held[place] = float(rest + own[place])
            rest += self._both[path[place]] + self._both_ways[path[place - 1], path[place]]
        return tuple(held)

    def _least_rest(self, order: tuple[int, ...]) -> Numbers:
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

    def _shares(self, head: Numbers, tail: Numbers) -> tuple[Numbers, Numbers]:
        """What one visit adds to the time of a node's processor and lines [loads, nodes], and to the time of its slots
        in addition to `held` [nodes].

        A slot cannot be used during the backward pass that frees it, because the processor is busy. Slots are also idle
        at the start and end of an iteration, because a node computes its first forward passes one after the other, and
        its last backward passes too. These idle times, `head` and `tail` are spread over the node's maximum number of
        visits. So an unused node costs nothing.
        """
        case, origins = self._case, self._stages[0]
        backward, slots = self._both - self._forward, np.array(case.slots_per_node, dtype=float)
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
        origins, forward = self._stages[0], self._forward
        others, backward = np.setdiff1d(np.arange(len(link)), origins), self._both - forward
        head, tail = np.zeros(len(link)), np.zeros(len(link))
        if len(others):
            away = link + np.where(np.eye(len(link), dtype=bool), np.inf, 0.0)
            among, least = away[np.ix_(others, others)], float(away.min())
            direct = (forward[origins][:, None] + link[np.ix_(origins, others)]).min(axis=0)
            detour = forward[origins].min() + least + (forward[others][:, None] + among).min(axis=0)
            head[others] = np.minimum(direct, detour)
            direct = (link[np.ix_(others, origins)] + backward[origins]).min(axis=1)
            detour = (among + backward[others]).min(axis=1) + least + backward[origins].min()
            tail[others] = np.minimum(direct, detour)
        return head, tail
