"""The expected time of an iteration when the times of transfers and passes vary."""

from __future__ import annotations

import functools

import numpy as np

from node.pipeline.planning.problem import Case, Plan
from node.pipeline.planning.simulate import Simulator

NUM_VARIANTS = 8


def expected_s(case: Case, plan: Plan) -> float:
    """Mean seconds per iteration over the variants of the case.

    The planner searches with the case itself and finds plans that depend on its exact times. Such plans take longer as
    soon as the times vary, so this mean is the better estimate.
    """
    paths = np.array(plan.paths, dtype=np.int32)
    drawn = variants(case)
    return sum(Simulator(each).run(paths, ends=np.empty(len(paths))) for each in drawn) / len(drawn) + case.closing_s


@functools.lru_cache(2)
def variants(case: Case) -> tuple[Case, ...]:
    """Copies of the case with random changes to its times, or only the case itself if its `spread` is 0.

    The copies come in pairs: times that are longer in the first are shorter in the second by the same factor.
    """
    found = []
    rng = np.random.default_rng(0)
    size = case.num_nodes
    for _ in range(NUM_VARIANTS // 2 if case.spread else 0):
        links = rng.normal(0.0, case.spread, (size, size))
        passes = rng.normal(0.0, case.spread / 2, size)
        found += [case.scaled(links=np.exp(sign * links), passes=np.exp(sign * passes)) for sign in (1.0, -1.0)]
    return tuple(found) or (case,)
