"""How good are the planner's pipelines, compared with a pipeline that skips no stage, and with a lower bound?

    python -m tests.benchmarks.schedule [--json] [--seconds 30] [--seeds 1] [--names NAME …]

The cases are SkipPipe's three published ones (arXiv 2502.19913) and three random ones. Do not tune the planner to them:
it must be equally good for other cases. The results per case, as medians over the seeds:

    iteration_s, bound_s         iteration time of the plan, and the lower bound for its partition
    iteration_range_s            shortest and longest iteration time over the seeds
    full_pipeline_s              iteration time if no stage may be skipped
    solver_s                     time that the planner took
    violations                   rules that a plan breaks, found by independent code, which must also find the same time
    reference_s, prototype_s     published cases: iteration time with SkipPipe's planner, and with our first planner
    fixed_iteration_s, fixed_bound_s    published cases: as above, with the published partition
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from node.pipeline.planning.planner import Solution, solve
from node.pipeline.planning.problem import Case
from tests.benchmarks.harness import arguments_for, finish
from tests.node.pipeline.planning import referee
from tests.node.pipeline.planning.bounds import lower_bound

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


def measure(problem: Json, *, seconds: float, seeds: int) -> Json:
    """The results of one case."""
    case = Case.model_validate(problem)
    free = [solve(case, seconds=seconds, seed=1000 * seed) for seed in range(seeds)]
    full = solve(case.full_pipeline(), seconds=seconds)
    times = [solution.iteration_s for solution in free]
    bounds = [lower_bound(case, solution.plan) for solution in free]
    result = {
        "iteration_s": _median(times),
        "iteration_range_s": [round(min(times), 2), round(max(times), 2)],
        "bound_s": _median(bounds),
        "gap": round(
            statistics.median(time_s / bound_s - 1.0 for time_s, bound_s in zip(times, bounds, strict=True)), 3
        ),
        "full_pipeline_s": round(full.iteration_s, 2),
        "full_pipeline_bound_s": round(lower_bound(case.full_pipeline(), full.plan), 2),
        "less_than_full": round(1.0 - statistics.median(times) / full.iteration_s, 3),
        "solver_s": _median([solution.solver_s for solution in free]),
    }
    fixed: list[Solution] = []
    if "reference_partition" in problem:
        given = Case.model_validate(problem | {"partition": problem["reference_partition"]})
        fixed = [solve(given, seconds=seconds, seed=1000 * seed) for seed in range(seeds)]
        result |= {
            "reference_s": problem["reference_iteration_s"]["skippipe"],
            "prototype_s": problem["prototype_iteration_s"],
            "fixed_iteration_s": _median([solution.iteration_s for solution in fixed]),
            "fixed_bound_s": _median([lower_bound(given, solution.plan) for solution in fixed]),
        }
    return result | {"violations": [each for solution in free + fixed for each in _violations(problem, solution)]}


def _violations(problem: Json, solution: Solution) -> list[str]:
    """The rules that a plan breaks, or that the independent check finds another iteration time."""
    plan = solution.plan.to_json()
    found = referee.violations(problem, plan)
    replayed_s = None if found else referee.replay(problem, plan)
    if not found and (replayed_s is None or abs(replayed_s - solution.iteration_s) > 1e-6):
        found = [f"the referee's iteration takes {replayed_s} s, not {solution.iteration_s} s"]
    return found


def _median(values: list[float]) -> float:
    return round(statistics.median(values), 2)


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--seconds", type=float, default=30.0, help="seconds of planning per plan")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--names", nargs="+", default=[], help="only these cases")
    arguments = parser.parse_args()
    results = {}
    for problem in problems():
        name = problem["name"]
        if not arguments.names or name in arguments.names:
            results[name] = measure(problem, seconds=arguments.seconds, seeds=arguments.seeds)
            print(name, json.dumps(results[name]), flush=True)
    finish(results, arguments)


if __name__ == "__main__":
    main()
