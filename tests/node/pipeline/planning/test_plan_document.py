"""Signed plans."""

from typing import Any

import pytest

from node.pipeline.planning.plan_document import PlanDocument
from protocol.errors import ProtocolError
from tests.node.pipeline.planning.cases import violations
from tests.node.pipeline.planning.live_swarm import BAD, GOOD, SPEC, document, problem
from tests.node.pipeline.records import RUN, identity, peer_id


def test_a_signed_plan_can_be_read_again() -> None:
    made = document(*GOOD)
    back = PlanDocument.read(made.sign(identity(0)), run=RUN, spec=SPEC)
    assert back == made
    assert [[*each.values()] for each in back.paths_from(peer_id(0))] == [
        [*map(peer_id, path[1:])] for path in GOOD[::2]
    ]
    case, members = problem()
    assert violations(case, made.in_case(case, members)) == []


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"paths": [[0] * 3] * 6}, "against the rules"),
        ({"paths": [*document(*GOOD).paths[:-1], [0, 99, 1]]}, "against the rules"),
        ({"paths": [path[:2] for path in document(*GOOD).paths]}, "against the rules"),
        ({"paths": document(*GOOD[:-1], (1, 5, 7)).paths}, "skips a fixed stage"),
        ({"paths": document(*GOOD[:-1], (1, 5, 3)).paths}, "steps back"),
        ({"paths": document(*GOOD[1:]).paths}, "too many or too few"),
        ({"paths": document(*GOOD, GOOD[0]).paths}, "too many or too few"),
        ({"stages": [0] * 8}, "against the rules"),
        ({"stages": [*document(*GOOD).stages, 1]}, "not in order"),
        ({"members": document(*GOOD).members[::-1]}, "not in order"),
        ({"run": "0" * 64}, "another run"),
        ({"planner": 2}, "not signed by"),
    ],
)
def test_an_invalid_plan_is_refused(changes: dict[str, Any], reason: str) -> None:
    data = document(*GOOD, **changes).sign(identity(0))
    with pytest.raises(ProtocolError, match=reason):
        PlanDocument.read(data, run=RUN, spec=SPEC)


def test_a_damaged_plan_is_refused() -> None:
    data = document(*GOOD).sign(identity(0))
    for changed in (data[:-1] + bytes([data[-1] ^ 1]), data[:40], b""):
        with pytest.raises(ProtocolError):
            PlanDocument.read(changed, run=RUN, spec=SPEC)


def test_a_plan_that_always_skips_one_stage_is_followed_only_half_of_the_time() -> None:
    assert [document(*GOOD).is_followed_in(iteration, SPEC) for iteration in range(4)] == [True] * 4
    assert [document(*BAD).is_followed_in(iteration, SPEC) for iteration in range(4)] == [True, False] * 2
