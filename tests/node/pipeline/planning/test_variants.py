"""The variants of a case, whose times differ at random."""

import numpy as np
import pytest

from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.simulate import simulate
from node.pipeline.planning.variants import NUM_VARIANTS, expected_s, variants
from tests.node.pipeline.planning.cases import drawn_case, needs_simulator


@needs_simulator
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
