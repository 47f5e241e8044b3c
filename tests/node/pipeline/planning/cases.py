"""Small planning problems."""

import random
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import pytest

from node.pipeline.planning.problem import Case, Plan
from node.pipeline.planning.simulate import _compiled
from tests.node.pipeline.planning import referee


def case_fields(seed: int, **fields: Any) -> dict[str, Any]:
    """A random planning problem with six to fifteen nodes in three to five stages, as decoded JSON."""
    rng = random.Random(seed)
    num_stages, size = rng.randint(3, 5), rng.randint(2, 3)
    nodes = range(num_stages * size)
    return {
        "name": f"drawn {seed}",
        "num_nodes": len(nodes),
        "stage_sizes": [size] * num_stages,
        "path_length": num_stages - 1,
        "slots_per_node": rng.randint(1, 3),
        "rounds": rng.randint(1, 2),
        "forward_s": [round(rng.uniform(0.5, 3.0), 2) for _ in nodes],
        "backward_multiplier": 1.5,
        "loss_multiplier": 0.25,
        "gap_s": 0.13,
        "gap_first_s": 0.09,
        "link_s": [[0.0 if a == b else round(rng.uniform(0.1, 2.0), 2) for b in nodes] for a in nodes],
    } | fields


def drawn_case(seed: int, **fields: Any) -> Case:
    """The problem of `case_fields`, as a `Case`."""
    return Case.model_validate(case_fields(seed, **fields))


def violations(case: Case, plan: Plan) -> list[str]:
    """The rules of the case that a plan breaks, in words."""
    return referee.violations(case.model_dump(mode="json"), plan.to_json())


SEEDS = range(8)


def without_simulator() -> AbstractContextManager[object]:
    """Inside the block, the planner behaves as if it was installed without a C compiler.

    If it really was, the test is skipped, because it would compare Python with Python.
    """
    if _compiled() is None:
        pytest.skip(
            "node/pipeline/planning/simulate.c is not compiled; install a C compiler, then run `make clean test`"
        )
    return mock.patch("node.pipeline.planning.simulate._compiled", return_value=None)
