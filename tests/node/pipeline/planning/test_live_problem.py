"""The planning problem that is built from the peers' records."""

from typing import Any

import pytest

from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.live_problem import live_case
from tests.node.pipeline.planning.cases import violations
from tests.node.pipeline.planning.live_swarm import PAYLOAD, SPEC, link, problem, records
from tests.node.pipeline.records import peer_id


def test_the_planning_problem_has_the_speeds_in_the_records() -> None:
    case, members = problem()
    origin, near, far = (members.index(peer_id(number)) for number in (0, 2, 3))
    assert case.link_s[origin][near] == pytest.approx(0.01 + PAYLOAD / 1e7)
    assert case.link_s[origin][far] == case.link_s[far][origin] == pytest.approx(0.2 + PAYLOAD / 1e5)
    assert case.uplink_s[origin] == pytest.approx(PAYLOAD / 1e7)
    assert (case.backward_multiplier, case.loss_multiplier) == pytest.approx((3.0, 0.5))
    assert [{members[node] for node in stage} for stage in case.partition or ()] == [
        {peer_id(2 * stage), peer_id(2 * stage + 1)} for stage in range(4)
    ]


def test_missing_measurements_are_replaced_by_typical_values() -> None:
    silent: dict[str, Any] = {"forward_s": 0.0, "backward_s": 0.0, "links": []}
    case, _ = problem(**{f"p{number}": silent for number in range(8) if number != 2})
    assert set(case.forward_s) == {0.1}
    assert all(case.link_s[a][b] > 0.0 for a in range(8) for b in range(8) if a != b)
    problem(**{f"p{number}": silent for number in range(8)})
    lost = {peer: each for peer, each in records().items() if each.stage != 2}
    assert live_case(lost, spec=SPEC, payload_bytes=PAYLOAD) is None


@pytest.mark.parametrize(
    "lie", [{"forward_s": 5e-324}, {"forward_s": 1e6, "backward_s": 5e-324}, {"links": [link(0, 5e-324, 1e-303)]}]
)
def test_impossible_measurements_in_a_record_do_not_prevent_a_plan(lie: dict[str, Any]) -> None:
    case, _ = problem(p2=lie)
    assert violations(case, construct(case)) == []


def test_one_peer_with_false_measurements_cannot_make_all_uplinks_look_fast() -> None:
    false = {"links": [link(other, 0.01, 1e12) for other in range(8) if other != 6]}
    (honest, members), (misled, _) = problem(), problem(p6=false)
    others = [node for node, peer in enumerate(members) if peer != peer_id(6)]
    assert all(misled.uplink_s[node] > 0.2 * honest.uplink_s[node] for node in others)
