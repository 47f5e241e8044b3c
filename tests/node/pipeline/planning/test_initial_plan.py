"""Cases for which no plan can be constructed."""

import pytest

from node.pipeline.planning.initial_plan import construct
from protocol.errors import UserError
from tests.node.pipeline.planning.cases import drawn_case


def test_a_case_in_which_max_visits_allows_too_few_visits_is_refused() -> None:
    with pytest.raises(UserError, match="need more visits than max_visits allows; raise max_visits"):
        construct(drawn_case(0, max_visits=1))


def test_a_case_whose_later_stages_are_too_small_is_refused() -> None:
    with pytest.raises(UserError, match="need more visits"):
        construct(drawn_case(0, stage_sizes=[9, 1, 1, 1]))
