"""How good are the planner's pipelines, compared with a pipeline that skips no stage, and with a lower bound?

The cases are SkipPipe's three published ones (arXiv 2502.19913) and three random ones. Do not tune the planner to them:
it must be equally good for other cases.

    iteration_s, bound_s              iteration time of the plan, and the lower bound for its partition
    full_pipeline_s, less_than_full   iteration time if no stage may be skipped, and the fraction of it that skipping saves
    violations                        rules that a plan breaks, found by independent code, which must also find the same time

The published cases also have

    reference_s, less_than_reference  the stored result of SkipPipe's planner, and the fraction of it that ours saves
    reference_full_s, reference_less_than_full    its result without skipping, and the fraction that skipping saves there
    fixed_iteration_s                 our time with the published partition
"""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from node.pipeline.planning.planner import Solution, solve
from node.pipeline.planning.problem import Case
from tests.benchmarks.results import Figures
from tests.node.pipeline.planning import referee
from tests.node.pipeline.planning.bounds import lower_bound

SEARCH_S = 30.0
PUBLISHED = ("small", "v1_default", "head_linkfix")

Json = dict[str, Any]


def problems() -> Iterator[Json]:
    """SkipPipe's three cases, two regions with slow links between them, many nodes, and very unequal CPUs."""
    for name in PUBLISHED:
        yield json.loads((Path(__file__).parent / "cases" / f"{name}.json").read_text())
    rng = np.random.default_rng(2026)
    yield _drawn(rng, "two_regions", (6, 4, 4, 4), 3, regions=[9, 9])
    yield _drawn(rng, "42_nodes_8_stages", (7, *[5] * 7), 6, regions=[6] * 7)
    unequal = _drawn(rng, "unequal_compute", (4, 5, 5, 5, 5), 4, regions=[8, 8, 8])
    yield unequal | {"forward_s": [round(float(time_s), 3) for time_s in rng.lognormal(0.5, 0.8, 24)]}


def _drawn(
    rng: np.random.Generator, name: str, stage_sizes: Sequence[int], path_length: int, *, regions: Sequence[int]
) -> Json:
    """A random case with activations of 8 MB. Links have 400 Mbit/s within a region, and 20 to 100 Mbit/s with up to
    0.15 s of latency between regions."""
    region, size = np.repeat(np.arange(len(regions)), regions), (len(regions), len(regions))
    between, latency = rng.uniform(20.0, 100.0, size), rng.uniform(0.03, 0.15, size)
    pairs = region[:, None], region[None, :]
    is_near = pairs[0] == pairs[1]
    link = 8.0 * 8.0 / np.where(is_near, 400.0, between[pairs]) + np.where(is_near, 0.005, latency[pairs])
    np.fill_diagonal(link, 0.0)
    return {
        "name": name,
        "num_nodes": len(region),
        "stage_sizes": list(stage_sizes),
        "path_length": path_length,
        "slots_per_node": 3,
        "rounds": 2,
        "forward_s": [1.5] * len(region),
        "backward_multiplier": 2.0,
        "loss_multiplier": 0.2,
        "gap_s": 0.05,
        "gap_first_s": 0.05,
        "link_s": [[round(float(time_s), 4) for time_s in row] for row in link],
    }


def measure(problem: Json) -> Figures:
    case = Case.model_validate(problem)
    free = solve(case, seconds=SEARCH_S)
    full = solve(case.full_pipeline(), seconds=SEARCH_S)
    figures: Figures = {
        "iteration_s": round(free.iteration_s, 2),
        "bound_s": round(lower_bound(case, free.plan), 2),
        "full_pipeline_s": round(full.iteration_s, 2),
        "less_than_full": round(1 - free.iteration_s / full.iteration_s, 3),
        "violations": _violations(problem, free),
    }
    if reference := problem.get("reference_iteration_s"):
        fixed = solve(Case.model_validate(problem | {"partition": problem["reference_partition"]}), seconds=SEARCH_S)
        figures["violations"] += _violations(problem, fixed)
        figures |= {
            "reference_s": reference["skippipe"],
            "less_than_reference": round(1 - free.iteration_s / reference["skippipe"], 3),
            "reference_full_s": reference["full_pipeline"],
            "reference_less_than_full": round(1 - reference["skippipe"] / reference["full_pipeline"], 3),
            "fixed_iteration_s": round(fixed.iteration_s, 2),
        }
    return figures


def _violations(problem: Json, solution: Solution) -> list[str]:
    """The rules that a plan breaks, or that the independent check finds another iteration time."""
    plan = solution.plan.to_json()
    found = referee.violations(problem, plan)
    replayed_s = None if found else referee.replay(problem, plan)
    if not found and (replayed_s is None or abs(replayed_s - solution.iteration_s) > 1e-6):
        found = [f"the referee's iteration takes {replayed_s} s, not {solution.iteration_s} s"]
    return found
