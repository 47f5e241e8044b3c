"""How good are the planner's pipelines, compared with those of SkipPipe's planner?

The cases are SkipPipe's three published ones (arXiv 2502.19913). Do not tune the planner to them: it must be equally good
for other cases.

    iteration_s, full_pipeline_s      iteration time of the plan, and of the plan if no stage may be skipped
    reference_s, reference_full_s     the stored results of SkipPipe's planner for both
    violations                        rules that a plan breaks, found by independent code, which must also find the same time
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from node.pipeline.planning.planner import Solution, solve
from node.pipeline.planning.problem import Case
from tests.benchmarks.results import Figures
from tests.node.pipeline.planning import referee

SEARCH_S = 30.0
PUBLISHED = ("small", "v1_default", "head_linkfix")

Json = dict[str, Any]


def problems() -> Iterator[Json]:
    for name in PUBLISHED:
        yield json.loads((Path(__file__).parent / "cases" / f"{name}.json").read_text())


def measure(problem: Json) -> Figures:
    case = Case.model_validate(problem)
    free = solve(case, seconds=SEARCH_S)
    full = solve(case.full_pipeline(), seconds=SEARCH_S)
    reference = problem["reference_iteration_s"]
    return {
        "iteration_s": round(free.iteration_s, 2),
        "full_pipeline_s": round(full.iteration_s, 2),
        "violations": _violations(problem, free),
        "reference_s": reference["skippipe"],
        "reference_full_s": reference["full_pipeline"],
    }


def _violations(problem: Json, solution: Solution) -> list[str]:
    """The rules that a plan breaks, or that the independent check finds another iteration time."""
    plan = solution.plan.to_json()
    found = referee.violations(problem, plan)
    replayed_s = None if found else referee.replay(problem, plan)
    if not found and (replayed_s is None or abs(replayed_s - solution.iteration_s) > 1e-6):
        found = [f"the referee's iteration takes {replayed_s} s, not {solution.iteration_s} s"]
    return found
