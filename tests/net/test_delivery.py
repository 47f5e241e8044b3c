"""A few cases of the benchmark `delivery`: the user gets the model that was trained."""

import itertools
from pathlib import Path

import pytest

from tests.benchmarks.delivery_runs.cases import FACTORS, INVALID_PAIRS, ROWS, DeliveryCase, pairwise_cases
from tests.benchmarks.delivery_runs.checks import check_case
from tests.benchmarks.delivery_runs.small_base import small_base
from tests.model.formats.llama_cpp import needs_llama_cpp


def test_the_cases_have_all_valid_pairs_and_no_others() -> None:
    factors = [*FACTORS.values(), ("merged", "adapter", "gguf")]
    invalid = [*INVALID_PAIRS, {"scratch", "adapter"}, {"all", "adapter"}]
    exports = [{*case.levels, format} for case in pairwise_cases() for format in case.formats]
    for two_factors in itertools.combinations(factors, 2):
        for pair in map(set, itertools.product(*two_factors)):
            assert any(pair <= levels for levels in exports) == (pair not in invalid), pair


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return small_base("decoder", tmp_path_factory.mktemp("base"))


@pytest.mark.net
@pytest.mark.slow
@needs_llama_cpp
@pytest.mark.parametrize(
    "case", [ROWS["rounding"], DeliveryCase.parse("4bit,memorized,little"), DeliveryCase.parse("local")], ids=str
)
def test_each_export_is_the_trained_model(case: DeliveryCase, base: Path, tmp_path: Path) -> None:
    result = check_case(case, model=str(base), folder=tmp_path)
    assert not result["problems"], result
