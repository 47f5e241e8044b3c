"""The search for a better plan."""

from collections import Counter

import numpy as np
import pytest

from node.pipeline.planning.annealing import improve
from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.simulate import simulate
from tests.node.pipeline.planning.cases import SEEDS, drawn_case, violations


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("is_free", [True, False])
def test_the_search_returns_a_valid_plan_that_is_not_slower_than_the_first(seed: int, is_free: bool) -> None:
    case = drawn_case(seed, max_visits=8 if seed % 2 else ())
    plan = construct(case, seed=seed)
    assert violations(case, plan) == []
    if not is_free:
        case = case.model_copy(update={"partition": plan.partition})
    better, _ = improve(case, plan, seconds=60.0, seed=seed, max_moves=300)
    assert violations(case, better) == []
    assert simulate(case, better)[0] <= simulate(case, plan)[0]
    again, _ = improve(case, plan, seconds=60.0, seed=seed, max_moves=300)
    assert again == better


def test_a_full_pipeline_visits_all_stages_in_order() -> None:
    case = drawn_case(3).full_pipeline()
    plan, _ = improve(case, construct(case), seconds=60.0, max_moves=300)
    assert violations(case, plan) == []
    stage_of = {node: stage for stage, nodes in enumerate(plan.partition) for node in nodes}
    assert {tuple(stage_of[node] for node in path) for path in plan.paths} == {tuple(range(case.num_stages))}


def test_fast_nodes_get_more_visits() -> None:
    case = drawn_case(4, max_visits=12)
    better, _ = improve(case, construct(case), seconds=60.0, max_moves=2000)
    visits = Counter(node for path in better.paths for node in path)
    fast, slow = (
        np.mean([visits[node] for node in range(case.num_nodes) if (case.forward_s[node] < 1.5) == is_fast])
        for is_fast in (True, False)
    )
    assert fast > slow


def test_nodes_with_different_slots_start_their_own_number_of_microbatches() -> None:
    case = drawn_case(0, slots_per_node=[2, 3] * 6, rounds=1, max_visits=9)
    plan, _ = improve(case, construct(case), seed=0, max_moves=300)
    assert all(sum(path[0] == node for path in plan.paths) == case.starts(node) for node in plan.partition[0])
