"""Constructs a valid plan for a case file, from which the search starts.

`construct` makes three decisions, one after the other:

    stages    each node gets a stage, the fastest node first, so that all stages are about equally fast
    orders    an integer program chooses how many micro-batches visit the stages in each of the allowed orders
    nodes     at each position of the paths, an assignment problem chooses the node for every micro-batch
"""

import random
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from scipy import optimize

from node.pipeline.planning.problem import Case, Partition, Plan, orders
from protocol.errors import UserError


def construct(case: Case, *, seed: int = 0) -> Plan:
    """Make a valid plan.

    Raises:
        UserError: the micro-batches need more visits than `max_visits` allows.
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
        stage = min(with_room, key=lambda number: (speeds[number] / case.stage_sizes[number], rng.random()))
        stages[stage].append(node)
        speeds[stage] += 1.0 / case.forward_s[node]
    return tuple(tuple(sorted(stage)) for stage in stages)


def _choose_orders(case: Case, partition: Partition, num_microbatches: int) -> list[tuple[int, ...]]:
    """An order of stages for every micro-batch, with the least total transfer time that `max_visits` allows."""
    choices = orders(case.num_stages, case.path_length, case.fixed_stages)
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
    places = [(node, visit) for node in nodes for visit in range(visits_left[node])]
    costs = [
        [
            case.link_s[path[-1]][node] + case.link_s[node][path[-1]] + visit * case.forward_s[node]
            for node, visit in places
        ]
        for path in paths
    ]
    for row, column in zip(*optimize.linear_sum_assignment(np.array(costs)), strict=True):
        node = places[column][0]
        paths[row].append(node)
        visits_left[node] -= 1
