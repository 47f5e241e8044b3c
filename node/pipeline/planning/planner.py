"""Searches for a good plan for a case file.

`search` improves several initial plans (initial_plan.py) by simulated annealing (annealing.py).
`solve` runs it on all cores. Its worker processes import this module, so it must not import torch.
"""

import contextlib
import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from node.pipeline.planning.annealing import improve
from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.problem import Case, Plan
from node.pipeline.planning.simulate import Done, simulate
from protocol.errors import UserError
from protocol.helpers.child_process import Child

NUM_STARTS = 3
"""Number of initial plans per process."""
SHORT_SEARCH_FRACTION = 0.3
"""Fraction of the time for short searches from several initial plans; the best result gets the rest of the time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Solution:
    """The result of a search.

    Args:
        solver_s: wall time of the search.
        num_evaluations: number of simulated iterations.
    """

    plan: Plan
    iteration_s: float
    solver_s: float
    num_evaluations: int
    timeline: list[Done]


def solve(case: Case, *, seconds: float, seed: int = 0) -> Solution:
    """Search for a good plan, with one process per CPU core.

    Args:
        seconds: wall time of the search.

    Raises:
        UserError: no plan is possible, or micro-batches wait for each other forever in every plan found.
    """
    started_s = time.perf_counter()
    ends_at_s = time.monotonic() + seconds
    number = os.cpu_count() or 1
    starts = [construct(case, seed=seed + index) for index in range(NUM_STARTS * number)]
    with contextlib.ExitStack() as stack:
        children = [stack.enter_context(Child(f"{__name__}:_search_as_json")) for _ in range(1, number)]
        for index, child in enumerate(children, start=1):
            child.send(case.model_dump(), [plan.to_json() for plan in starts[index::number]], ends_at_s, seed + index)
        found = [search(case, starts[::number], ends_at_s, seed)]
        found += [(Plan.from_json(plan), count) for plan, count in map(Child.receive, children)]
    solver_s = time.perf_counter() - started_s
    plan, _ = min(found, key=lambda result: simulate(case, result[0])[0])
    iteration_s, timeline = simulate(case, plan)
    if iteration_s == math.inf:
        raise UserError(
            f"{case.name}: in every plan found, micro-batches wait for each other's slots forever; raise slots_per_node"
        )
    return Solution(
        plan=plan,
        iteration_s=iteration_s,
        solver_s=solver_s,
        num_evaluations=sum(count for _, count in found),
        timeline=timeline,
    )


def search(case: Case, starts: Sequence[Plan], ends_at_s: float, seed: int) -> tuple[Plan, int]:
    """Improve several initial plans for a short time, then the best result for the rest of the time. See `improve`.

    Args:
        ends_at_s: `time.monotonic()` at the end. Not a duration, because a new process may take a while to start.
    """
    seconds = max(0.0, ends_at_s - time.monotonic())
    fraction = SHORT_SEARCH_FRACTION / len(starts)
    found = [improve(case, plan, seconds=fraction * seconds, seed=seed + number) for number, plan in enumerate(starts)]
    best = min((plan for plan, _ in found), key=lambda plan: simulate(case, plan)[0])
    rest = 1.0 - SHORT_SEARCH_FRACTION
    last, count = improve(case, best, seconds=rest * seconds, seed=seed + len(starts))
    return last, count + sum(count for _, count in found)


def _search_as_json(case: Any, starts: list[Any], ends_at_s: float, seed: int) -> tuple[dict[str, Any], int]:
    plan, count = search(Case.model_validate(case), [*map(Plan.from_json, starts)], ends_at_s, seed)
    return plan.to_json(), count
