"""The user gets the model that was trained. tests/delivery has the checks, and the cases that run before a release."""

import itertools
import signal
from pathlib import Path

import pytest

from tests.delivery.cases import FACTORS, INVALID_PAIRS, PAIRWISE_CASES, ROWS, DeliveryCase
from tests.delivery.checks import check_case
from tests.delivery.commands import Commands
from tests.delivery.families import FAMILY_CASES, check_family
from tests.delivery.small_base import small_base
from tests.model.formats.llama_cpp import needs_llama_cpp
from tests.waiting import eventually_blocking

FAMILIES_FOR_EACH_CHANGE = "qwen3_5", "gpt_oss+reasoning"


def test_the_cases_have_all_valid_pairs_and_no_others() -> None:
    factors = [*FACTORS.values(), ("merged", "adapter", "gguf")]
    invalid = [*INVALID_PAIRS, {"scratch", "adapter"}, {"all", "adapter"}]
    exports = [{*case.levels, format} for case in map(DeliveryCase.parse, PAIRWISE_CASES) for format in case.formats]
    for two_factors in itertools.combinations(factors, 2):
        for pair in map(set, itertools.product(*two_factors)):
            assert any(pair <= levels for levels in exports) == (pair not in invalid), pair


@pytest.mark.net
def test_a_timeout_shows_the_last_lines_of_all_nodes(tmp_path: Path) -> None:
    with Commands(tmp_path, patience_s=0.0) as commands:
        commands.start("first", ["train"], signal.pause)
        commands.start("friend", ["join"], signal.pause)
        eventually_blocking(lambda: "train" in commands.log("first") and "join" in commands.log("friend"))
        with pytest.raises(AssertionError, match=r"first is still running:\n.*train\nfriend is still running:\n.*join"):
            commands.finish("first")


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One base for all cases, because training it takes as long as a case. Those with `little` need three layers."""
    return small_base("decoder", tmp_path_factory.mktemp("base"), num_layers=3)


@pytest.mark.net
@pytest.mark.slow
@needs_llama_cpp
@pytest.mark.parametrize(
    "case",
    [ROWS["rounding"], ROWS["offloading"], *map(DeliveryCase.parse, ["4bit,memorized,little", "all,little", "local"])],
    ids=str,
)
def test_each_export_is_the_trained_model(case: DeliveryCase, base: Path, tmp_path: Path) -> None:
    check_case(case, model=str(base), folder=tmp_path)


@pytest.mark.net
@needs_llama_cpp
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, marks=pytest.mark.slow if case in FAMILIES_FOR_EACH_CHANGE else pytest.mark.very_slow)
        for case in FAMILY_CASES
    ],
)
def test_a_family_reaches_the_programs_of_its_users(case: str, tmp_path: Path) -> None:
    check_family(case, folder=tmp_path)
