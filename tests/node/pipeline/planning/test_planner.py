"""The planner of a pipeline: the rules for plans, the simulated iteration, the search, and the lower bound.

Some results are compared with those of a second implementation in tests/node/pipeline/planning/referee.py.
"""

import itertools
import math
import random
from collections import Counter
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from node.pipeline.planning import planner
from node.pipeline.planning.planner import construct, improve, lower_bound
from node.pipeline.planning.problem import Case, Plan, is_order, orders
from node.pipeline.planning.simulate import NUM_VARIANTS, Simulator, expected_s, simulate, variants
from protocol.errors import UserError
from tests.node.pipeline.planning import referee
from tests.node.pipeline.stages import case_fields, drawn_case, violations

SEEDS = range(8)

# ---- rules


@pytest.mark.parametrize(
    ("stages", "is_allowed"),
    [
        ((0,), True),
        ((0, 1, 2, 3), True),
        ((0, 4, 3), True),  # a step back by one stage
        ((0, 4, 2), False),  # a step back by two stages
        ((0, 2, 1, 4, 3), True),  # two steps back
        ((0, 2, 1, 4, 3, 6, 5), False),  # three steps back
        ((0, 5), False),  # a step ahead by five stages
        ((0, 1, 1), False),
        ((1, 2), False),
        ((), False),
        ((0, 2, 1, 3, 4, 5, 6, 7, 8, 9), False),  # a step back although no stage is skipped
    ],
)
def test_only_some_orders_of_stages_are_allowed(stages: tuple[int, ...], is_allowed: bool) -> None:
    assert is_order(stages, 10) == is_allowed


@pytest.mark.parametrize(("num_stages", "path_length"), [(1, 1), (4, 3), (6, 4), (7, 7), (7, 2)])
def test_all_allowed_orders_are_found(num_stages: int, path_length: int) -> None:
    permutations = itertools.permutations(range(num_stages), path_length)
    assert sorted(orders(num_stages, path_length)) == [each for each in permutations if is_order(each, num_stages)]


def test_a_pipeline_with_too_many_possible_orders_is_refused() -> None:
    with pytest.raises(UserError, match="more than 50,000 orders are possible for paths through 24 of 32 stages"):
        orders(32, 24)


def broken(plan: Plan) -> dict[str, Plan]:
    """Copies of a plan, each of which breaks one rule."""
    first, *rest = plan.paths
    origins, second, *others = plan.partition
    busy = second[0]
    crowded = (tuple(busy if node in second else node for node in path) for path in plan.paths)
    wrong_paths = {
        "path too short": first[:-1],
        "stage twice": (*first[:-1], first[-2]),
        "unknown node": (*first[:-1], 999),
        "start outside of stage 0": (first[1], first[0], *first[2:]),
    }
    return {rule: replace(plan, paths=(path, *rest)) for rule, path in wrong_paths.items()} | {
        "too few starts": replace(plan, paths=tuple(rest)),
        "node missing": replace(plan, partition=(origins[1:], second, *others)),
        "stage too large": replace(plan, partition=((*origins, busy), second[1:], *others)),
        "too many visits": replace(plan, paths=tuple(crowded)),
    }


def test_the_second_implementation_finds_every_violation_of_a_rule() -> None:
    plan = construct(drawn_case(5))
    assert violations(drawn_case(5), plan) == []
    for rule, wrong in broken(plan).items():
        assert violations(drawn_case(5), wrong), rule


def test_a_plan_must_have_the_partition_of_the_case() -> None:
    plan = construct(drawn_case(1))
    first, second, *rest = plan.partition
    other = drawn_case(1, partition=(second, first, *rest))
    assert violations(drawn_case(1, partition=plan.partition), plan) == []
    assert violations(other, plan) == ["partition differs from that of the case"]


# ---- the simulated iteration

LINE: dict[str, Any] = {
    "num_nodes": 2,
    "stage_sizes": [1, 1],
    "path_length": 2,
    "slots_per_node": 1,
    "forward_s": [1.0, 2.0],
    "backward_multiplier": 2.0,
    "loss_multiplier": 0.5,
    "link_s": [[0.0, 3.0], [5.0, 0.0]],
}
"""Two nodes in two stages."""


def starts(case: Case, plan: Plan) -> dict[tuple[int, int], float]:
    """When each microbatch's forward pass begins at each node, by microbatch and node."""
    return {(task.microbatch, task.node): task.start_s for task in reversed(simulate(case, plan)[1])}


def test_an_iteration_takes_as_long_as_its_passes_and_transfers() -> None:
    case, plan = Case.model_validate(LINE), Plan(((0,), (1,)), ((0, 1),))
    seconds, tasks = simulate(case, plan)
    forward, loss, backward = 1 + 3 + 2, 5 + 0.5, 3 + 4 + 5 + 2  # passes and transfers
    assert seconds == pytest.approx(forward + loss + backward)
    assert [(task.node, task.start_s) for task in tasks] == [(0, 0), (1, 4), (0, 11), (1, 14.5), (0, 23.5)]
    # With one slot per node, the second microbatch waits until the first is done.
    two = Case.model_validate(LINE | {"rounds": 2})
    assert simulate(two, replace(plan, paths=((0, 1),) * 2))[0] == pytest.approx(2 * seconds)


def test_simultaneous_transfers_share_the_bandwidth_of_a_line() -> None:
    case, plan = Case.model_validate(LINE | {"slots_per_node": 2}), Plan(((0,), (1,)), ((0, 1),) * 2)
    shared = case.model_copy(update={"uplink_s": (2.5, 0.1), "downlink_s": (0.1, 0.1)})
    # The first transfer begins at 1 s. At 2 s, when it needs another 1.5 s, the second one begins. They share the line,
    # so the first ends at 5 s and arrives 0.5 s later. The second arrives at 6.5 s, but node 1 is busy until 7.5 s.
    found = starts(shared, plan)
    assert (found[0, 1], found[1, 1]) == pytest.approx((5.5, 7.5))
    wide = case.model_copy(update={"uplink_s": (0.0, 0.0), "downlink_s": (0.0, 0.0)})
    assert simulate(wide, plan)[0] == simulate(case, plan)[0]


def test_a_transfer_gets_the_bandwidth_that_another_one_cannot_use() -> None:
    """Node 0 sends to the nodes 2 and 3 at the same time. Node 2 can only receive at a quarter of the speed of node 0,
    so three quarters are left for node 3."""
    case = Case.model_validate(
        LINE
        | {
            "num_nodes": 4,
            "stage_sizes": [2, 2],
            "slots_per_node": 2,
            "forward_s": [1e-9, 5.0, 1.0, 1.0],
            "link_s": [[0.0, 5.0, 4.0, 4.0]] + [[4.0] * 4] * 3,
            "uplink_s": [1.0] * 4,
            "downlink_s": [1.0, 1.0, 4.0, 1.0],
        }
    )
    found = starts(case, Plan(((0, 1), (2, 3)), ((0, 2), (0, 3), (1, 2), (1, 3))))
    assert (found[0, 2], found[1, 3]) == pytest.approx((4.0, 4 / 3 + 3.0))


CROSSED = LINE | {
    "num_nodes": 4,
    "stage_sizes": [2, 1, 1],
    "path_length": 3,
    "forward_s": [1.0] * 4,
    "link_s": [[0.0] * 4] * 4,
    "gap_s": 0.0,
    "gap_first_s": 0.0,
}


def test_an_iteration_in_which_microbatches_wait_for_each_other_never_ends() -> None:
    """Two microbatches visit the same two nodes in opposite order, and each node has one slot."""
    case, plan = Case.model_validate(CROSSED), Plan(((0, 1), (2,), (3,)), ((0, 2, 3), (1, 3, 2)))
    assert simulate(case, plan)[0] == math.inf
    assert referee.replay(CROSSED, plan.to_json()) is None


@pytest.mark.parametrize("shares_lines", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_the_simulations_in_c_and_python_give_the_same_times_as_the_second_implementation(
    seed: int, shares_lines: bool
) -> None:
    """The second implementation does not support shared lines."""
    case = drawn_case(seed)
    if shares_lines:
        uplink_s = tuple(0.3 + 0.01 * node for node in range(case.num_nodes))
        case = case.model_copy(update={"uplink_s": uplink_s, "downlink_s": (0.2,) * case.num_nodes})
    plan = construct(case, seed=seed)
    paths, seconds = np.array(plan.paths, dtype=np.int32), simulate(case, plan)[0]
    ends = np.zeros((2, len(paths)))
    for simulator, mine in zip((Simulator(case), Simulator(case, is_native=False)), ends, strict=True):
        assert simulator.run(paths, ends=mine) == seconds
        assert simulator.run(paths, cutoff_s=0.99 * seconds, ends=np.zeros(len(paths))) == math.inf
    assert seconds == math.inf or ends[0].tolist() == ends[1].tolist()
    if not shares_lines:
        expected = referee.replay(case_fields(seed), plan.to_json())
        assert seconds == (math.inf if expected is None else pytest.approx(expected, abs=1e-9))


def test_the_links_of_the_variants_of_a_case_differ_by_its_spread() -> None:
    assert variants(drawn_case(2)) == (drawn_case(2),)
    case, drawn = drawn_case(2, spread=0.2), variants(drawn_case(2, spread=0.2))
    assert len(drawn) == NUM_VARIANTS
    away = ~np.eye(case.num_nodes, dtype=bool)
    factors = np.log([np.array(each.link_s)[away] / np.array(case.link_s)[away] for each in drawn])
    assert factors.std() == pytest.approx(0.2, rel=0.15)
    assert factors[0] == pytest.approx(-factors[1])
    plan = construct(case)
    assert expected_s(case, plan) == pytest.approx(np.mean([simulate(each, plan)[0] for each in drawn]))


# ---- the search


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


def test_a_case_in_which_max_visits_allows_too_few_visits_is_refused() -> None:
    with pytest.raises(UserError, match="need more visits than max_visits allows; raise max_visits"):
        construct(drawn_case(0, max_visits=1))


def test_fast_nodes_get_more_visits() -> None:
    case = drawn_case(4, max_visits=12)
    better, _ = improve(case, construct(case), seconds=60.0, max_moves=2000)
    visits = Counter(node for path in better.paths for node in path)
    fast, slow = (
        np.mean([visits[node] for node in range(case.num_nodes) if (case.forward_s[node] < 1.5) == is_fast])
        for is_fast in (True, False)
    )
    assert fast > slow


# ---- the lower bound


def best_of_all(case: Case, partition: tuple[tuple[int, ...], ...]) -> float:
    """The shortest iteration of all plans with this partition. The order of the microbatches is not varied."""
    (origin,) = partition[0]
    paths = [
        (origin, *rest)
        for order in orders(case.num_stages, case.path_length)
        for rest in itertools.product(*(partition[stage] for stage in order[1:]))
    ]
    chosen = itertools.combinations_with_replacement(paths, case.starts(origin))
    plans = (Plan(partition, each) for each in chosen)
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
    monkeypatch.setattr(planner, "MAX_PATHS", 0)  # selects the rougher method for large cases
    assert 0.0 < lower_bound(case, plan) <= bound_s + 1e-9


@pytest.mark.parametrize("seed", SEEDS)
def test_with_shared_lines_the_bound_is_higher_but_still_below_the_time_of_a_good_plan(seed: int) -> None:
    rng, alone = random.Random(seed), drawn_case(seed)
    lines = {name: tuple(rng.uniform(0.5, 1.5) for _ in alone.forward_s) for name in ("uplink_s", "downlink_s")}
    shared = alone.model_copy(update=lines | {"closing_s": 0.5})
    plan, _ = improve(shared, construct(shared), seconds=60.0, max_moves=100)
    assert lower_bound(alone, plan) <= lower_bound(shared, plan) <= simulate(shared, plan)[0]
