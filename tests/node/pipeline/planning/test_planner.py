"""The whole search for a plan."""

import math
from unittest.mock import patch

import pytest

from node.pipeline.planning.planner import solve
from protocol.errors import UserError
from tests.node.pipeline.planning.cases import drawn_case, violations


@pytest.mark.slow
def test_several_processes_find_a_valid_plan() -> None:
    case = drawn_case(0, slots_per_node=3, rounds=1)
    with patch("os.cpu_count", return_value=2):
        assert not violations(case, solve(case, seconds=0.01).plan)


def test_a_plan_with_a_deadlock_is_not_returned() -> None:
    with (
        patch("os.cpu_count", return_value=1),
        patch("node.pipeline.planning.planner.simulate", return_value=(math.inf, [])),
        pytest.raises(UserError, match="raise slots_per_node"),
    ):
        solve(drawn_case(0), seconds=0.0)
