"""The rules for the orders of stages."""

import itertools
from pathlib import Path
from typing import Any

import pytest

from node.pipeline.planning.problem import MAX_FILE_BYTES, is_order, load_case, orders
from protocol.errors import UserError
from tests.node.pipeline.planning.cases import drawn_case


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


@pytest.mark.parametrize(
    ("num_stages", "path_length", "fixed_stages"),
    [(1, 1, 0), (4, 3, 0), (6, 4, 0), (7, 7, 0), (7, 2, 0), (4, 3, 2), (7, 4, 1), (7, 5, 3), (7, 7, 7)],
)
def test_all_allowed_orders_are_found(num_stages: int, path_length: int, fixed_stages: int) -> None:
    permutations = itertools.permutations(range(num_stages), path_length)
    allowed = [permutation for permutation in permutations if is_order(permutation, num_stages, fixed_stages)]
    assert sorted(orders(num_stages, path_length, fixed_stages)) == allowed


def test_a_pipeline_with_too_many_possible_orders_is_refused() -> None:
    with pytest.raises(UserError, match="more than 50,000 orders are possible for paths through 24 of 32 stages"):
        orders(32, 24)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"fixed_stages": 9}, "must not exceed path_length"),
        ({"uplink_s": [1.0]}, "both uplink_s and downlink_s"),
        ({"partition": [range(12)]}, "must agree with stage_sizes"),
    ],
)
def test_a_case_whose_fields_disagree_is_refused(fields: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        drawn_case(0, **fields)


def test_a_huge_case_file_is_not_read(tmp_path: Path) -> None:
    with (tmp_path / "case.json").open("wb") as file:
        file.truncate(MAX_FILE_BYTES + 1)
    with pytest.raises(UserError, match="is larger than"):
        load_case(tmp_path / "case.json")
