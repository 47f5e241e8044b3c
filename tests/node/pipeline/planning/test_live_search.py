"""The search for the plan of a live swarm."""

import subprocess
import sys

import pytest

from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.live_search import (
    MAX_FACTOR,
    make_plan,
    make_plan_as_json,
    transfer_factor,
    with_slower_links,
)
from node.pipeline.planning.problem import Plan
from node.pipeline.planning.variants import expected_s
from protocol.helpers.child_process import Child
from tests.node.pipeline.planning.cases import drawn_case, needs_simulator, violations
from tests.node.pipeline.planning.live_swarm import problem
from tests.node.pipeline.records import peer_id


def test_the_planner_does_not_import_torch() -> None:
    """Each plan is made in a new process, for which importing torch would take seconds and much memory."""
    code = "import sys, node.runtime.compute, node.pipeline.planning.live_search; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


@needs_simulator
def test_a_plan_is_valid_and_avoids_slow_links() -> None:
    case, members = problem()
    plan, iteration_s = make_plan(case, None, seed=1)
    assert violations(case, plan) == []
    assert iteration_s == expected_s(case, plan)
    half = {members.index(peer_id(number)): number % 2 for number in range(8)}
    assert all(len({half[node] for node in path}) == 1 for path in plan.paths)


@needs_simulator
@pytest.mark.net
def test_a_plan_is_made_in_a_child_process() -> None:
    case, _ = problem()
    with Child(f"{make_plan_as_json.__module__}:make_plan_as_json") as child:
        plan, iteration_s = child.call(case.model_dump(), construct(case, seed=0).to_json(), 1, None)
    assert violations(case, Plan.from_json(plan)) == []
    assert iteration_s == expected_s(case, Plan.from_json(plan))


@needs_simulator
@pytest.mark.parametrize("factor", [0.8, 1.0, 1.15, 1.45])
@pytest.mark.parametrize("seed", range(4))
def test_the_real_speed_of_transfers_is_estimated_from_the_length_of_iterations(seed: int, factor: float) -> None:
    case = drawn_case(seed, spread=0.25, uplink_s=[0.4], downlink_s=[0.3])
    plans = [construct(case, seed=number) for number in range(3)]
    ran = [(case, plan, expected_s(with_slower_links(case, factor), plan)) for plan in plans]
    found = transfer_factor(ran)
    predicted_s = sum(expected_s(with_slower_links(case, found), plan) for plan in plans)
    assert predicted_s == pytest.approx(sum(seconds for *_, seconds in ran), rel=0.02)


@needs_simulator
def test_the_estimated_slowdown_of_transfers_is_limited() -> None:
    case = drawn_case(1)
    assert transfer_factor([]) == 1.0
    assert transfer_factor([(case, construct(case), 1e6)]) == MAX_FACTOR
    free = drawn_case(2, link_s=[[0.0] * len(drawn_case(2).link_s)] * len(drawn_case(2).link_s))
    assert transfer_factor([(free, construct(free), 1e6)]) == 1.0
