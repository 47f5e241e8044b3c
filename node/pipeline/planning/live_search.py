"""The short search for the plan of a live swarm.

It runs in a new process for each plan (node/pipeline/planning/live_planner.py). So this module must
not import torch, which would take seconds and much memory.
"""

import math
import time
from collections.abc import Iterable
from typing import Any

from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.planner import search
from node.pipeline.planning.problem import Case, Plan
from node.pipeline.planning.variants import expected_s
from protocol.errors import UserError

SEARCH_S = 4.0
MOVES_PER_MICROBATCH = 500
MAX_TASKS = 20_000_000
"""Limit for the simulated tasks of one search. A search that ends by this limit or by MOVES_PER_MICROBATCH,
and not by SEARCH_S, is repeatable, which simulated swarms need."""
MIN_FACTOR, MAX_FACTOR = 0.75, 1.5
"""The range of the result of `transfer_factor`."""
TRIED_FACTOR = 1.25
"""The factor in the second simulation of `transfer_factor`."""


def with_slower_links(case: Case, factor: float) -> Case:
    """The same case with all transfer times multiplied by `factor`."""
    return case.scaled(links=factor, transmit=factor)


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
    plan, _ = search(case, starts, time.monotonic() + SEARCH_S, seed, max_moves=limit)
    return plan, expected_s(case, plan)


def make_plan_as_json(case: Any, incumbent: Any, seed: int, took_s: float | None) -> tuple[Any, float]:
    """`make_plan` for a child process. If no plan is possible, it returns None and an infinite time."""
    current = None if incumbent is None else Plan.from_json(incumbent)
    try:
        plan, iteration_s = make_plan(Case.model_validate(case), current, seed=seed, took_s=took_s)
    except UserError:
        return None, math.inf
    return plan.to_json(), iteration_s
