"""The simulated iteration. Some results are compared with a second implementation (referee.py)."""

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.problem import Case, Costs, Plan
from node.pipeline.planning.simulate import Simulator, simulate
from node.pipeline.planning.swarm_costs import route, swarm_costs
from tests.node.pipeline.planning import referee
from tests.node.pipeline.planning.cases import SEEDS, case_fields, drawn_case, without_simulator
from tests.node.pipeline.planning.swarms import Offered, records_of, run_of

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
    """When each micro-batch's forward pass begins at each node, by micro-batch and node."""
    return {(task.microbatch, task.node): task.start_s for task in reversed(simulate(case, plan)[1])}


def test_an_iteration_takes_as_long_as_its_passes_and_transfers() -> None:
    case, plan = Case.model_validate(LINE), Plan(((0,), (1,)), ((0, 1),))
    seconds, tasks = simulate(case, plan)
    forward, loss, backward = 1 + 3 + 2, 5 + 0.5, 3 + 4 + 5 + 2  # passes and transfers
    assert seconds == pytest.approx(forward + loss + backward)
    assert [(task.node, task.start_s) for task in tasks] == [(0, 0), (1, 4), (0, 11), (1, 14.5), (0, 23.5)]
    # With one slot per node, the second micro-batch waits until the first is done.
    two = Case.model_validate(LINE | {"rounds": 2})
    assert simulate(two, replace(plan, paths=((0, 1),) * 2))[0] == pytest.approx(2 * seconds)


def test_the_payloads_of_a_node_queue_for_its_uplink() -> None:
    case, plan = Case.model_validate(LINE | {"slots_per_node": 2}), Plan(((0,), (1,)), ((0, 1),) * 2)
    shared = case.model_copy(update={"uplink_s": (2.5, 0.1), "downlink_s": (0.1, 0.1)})
    # The first transfer begins at 1 s. The second waits until 3.5 s.
    found = starts(shared, plan)
    assert (found[0, 1], found[1, 1]) == pytest.approx((4.0, 6.5))
    wide = case.model_copy(update={"uplink_s": (0.0, 0.0), "downlink_s": (0.0, 0.0)})
    assert simulate(wide, plan)[0] == simulate(case, plan)[0]


def test_a_slow_downlink_delays_only_the_payloads_for_its_node() -> None:
    """Node 0 sends to the nodes 2 and 3 at the same time. Node 2 can only receive at a quarter of the speed of node 0.
    It releases the uplink after 1 s. The payload of node 1 waits for the downlink until 4 s."""
    case = Case.model_validate(
        LINE
        | {
            "num_nodes": 4,
            "stage_sizes": [2, 2],
            "slots_per_node": 2,
            "forward_s": [1e-9, 2.0, 1.0, 1.0],
            "link_s": [[0.0, 5.0, 4.0, 4.0]] + [[4.0] * 4] * 3,
            "uplink_s": [1.0] * 4,
            "downlink_s": [1.0, 1.0, 4.0, 1.0],
        }
    )
    found = starts(case, Plan(((0, 1), (2, 3)), ((0, 2), (0, 3), (1, 2), (1, 3))))
    assert (found[0, 2], found[1, 3], found[2, 2]) == pytest.approx((4.0, 5.0, 8.0))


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
    """Two micro-batches visit the same two nodes in opposite order, and each node has one slot."""
    case, plan = Case.model_validate(CROSSED), Plan(((0, 1), (2,), (3,)), ((0, 2, 3), (1, 3, 2)))
    assert simulate(case, plan)[0] == math.inf
    assert referee.replay(CROSSED, plan.to_json()) is None


@pytest.mark.parametrize("shares_bandwidth", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_the_simulations_in_c_and_python_give_the_same_times_as_the_second_implementation(
    seed: int, shares_bandwidth: bool
) -> None:
    """The second implementation does not support shared lines."""
    case = drawn_case(seed)
    if shares_bandwidth:
        uplink_s = tuple(0.3 + 0.01 * node for node in range(case.num_nodes))
        case = case.model_copy(update={"uplink_s": uplink_s, "downlink_s": (0.2,) * case.num_nodes})
    plan = construct(case, seed=seed)
    seconds, tasks = simulate(case, plan)
    with without_simulator():
        assert simulate(case, plan) == (seconds, tasks)
    simulator = Simulator(case)
    simulator.place(plan)
    paths = np.array(plan.paths, dtype=np.int32)
    assert simulator.run(paths, cutoff_s=0.99 * seconds, ends=np.zeros(len(paths))) == math.inf
    if not shares_bandwidth:
        expected = referee.replay(case_fields(seed), plan.to_json())
        assert seconds == (math.inf if expected is None else pytest.approx(expected, abs=1e-9))


def test_the_stages_of_a_node_share_its_device_and_need_no_transfers() -> None:
    costs = Costs.model_validate(LINE | {"stage_work": [1.0, 3.0], "slots_per_node": [2, 2]})
    plan = Plan(((0,), (1,)), ((0, 1),) * 2, hosts=(1, 1))
    assert Simulator(costs).iteration_s(plan) == pytest.approx(2 * 2.0 * (3 * (1.0 + 3.0) + 0.5))


@pytest.mark.parametrize("held", [[{0, 1}, {2, 5}, {3, 4}], [{0}, {0}, {1, 2, 3, 4, 5}], [{0, 2, 3, 4, 5}, {1}, {1}]])
def test_the_simulations_in_c_and_python_agree_for_machines_with_several_stages(held: list[set[int]]) -> None:
    run = run_of(6, skip_ratio=0.25, slots=3)
    records = records_of(run, {"a": Offered(6, mbit=50), "b": Offered(6, mbit=7), "c": Offered(6, mbit=20)})
    costs = swarm_costs(records, run, {"a": 1e11, "b": 2e11, "c": 5e11})
    seconds = Simulator(costs).iteration_s(route(costs, held, pattern=run.pipeline.patterns[1]))
    with without_simulator():
        assert Simulator(costs).iteration_s(route(costs, held, pattern=run.pipeline.patterns[1])) == seconds < math.inf
