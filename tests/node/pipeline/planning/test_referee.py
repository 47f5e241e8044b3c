"""The second implementation (referee.py), on which the tests of the planner rely."""

from dataclasses import replace

from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.problem import Plan
from tests.node.pipeline.planning.cases import drawn_case, violations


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
