"""The lower bound on the iteration time."""

import itertools
import random

import pytest

from node.pipeline.planning.annealing import improve
from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.problem import Case, Plan, orders
from node.pipeline.planning.simulate import simulate
from tests.node.pipeline.planning.bounds import lower_bound
from tests.node.pipeline.planning.cases import SEEDS, drawn_case, violations


def best_of_all(case: Case, partition: tuple[tuple[int, ...], ...]) -> float:
    """The shortest iteration of all plans with this partition. The order of the micro-batches is not varied."""
    (origin,) = partition[0]
    paths = [
        (origin, *rest)
        for order in orders(case.num_stages, case.path_length)
        for rest in itertools.product(*(partition[stage] for stage in order[1:]))
    ]
    chosen = itertools.combinations_with_replacement(paths, case.starts(origin))
    plans = (Plan(partition, its_paths) for its_paths in chosen)
    return min(simulate(case, plan)[0] for plan in plans if not violations(case, plan))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("slots", [1, 3])
def test_no_plan_is_faster_than_the_bound(monkeypatch: pytest.MonkeyPatch, seed: int, slots: int) -> None:
    """The case is so small that all plans can be tried."""
    drawn = drawn_case(seed)
    case = Case.model_validate(
        drawn.model_dump()
        | {
            "num_nodes": 5,
            "stage_sizes": (1, 2, 2),
            "path_length": 2,
            "slots_per_node": slots,
            "rounds": 3 // slots,
            "max_visits": 3,
            "forward_s": drawn.forward_s[:5],
            "link_s": tuple(row[:5] for row in drawn.link_s[:5]),
        }
    )
    plan = construct(case)
    bound_s, best_s = lower_bound(case, plan), best_of_all(case, plan.partition)
    assert 0.5 * best_s < bound_s <= best_s + 1e-9
    assert 0.0 < lower_bound(case, plan, seconds=0.0) <= bound_s + 1e-9, "without time, the bound may only be lower"
    monkeypatch.setattr(
        "tests.node.pipeline.planning.bounds.MAX_PATHS", 0
    )  # selects the rougher method for large cases
    assert 0.0 < lower_bound(case, plan) <= bound_s + 1e-9


@pytest.mark.parametrize("seed", SEEDS)
def test_with_shared_bandwidth_the_bound_is_higher_but_still_below_the_time_of_a_good_plan(seed: int) -> None:
    rng, alone = random.Random(seed), drawn_case(seed)
    lines = {name: tuple(rng.uniform(0.5, 1.5) for _ in alone.forward_s) for name in ("uplink_s", "downlink_s")}
    shared = alone.model_copy(update=lines)
    plan, _ = improve(shared, construct(shared), seconds=60.0, max_moves=100)
    assert lower_bound(alone, plan) - 1e-9 <= lower_bound(shared, plan) <= simulate(shared, plan)[0]
