"""The cases of delivery that take hours together. `make test-release` runs them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.delivery.cases import PAIRWISE_CASES, REAL_MODEL, ROWS, DeliveryCase
from tests.delivery.checks import MAX_LOSS_GAP, check_case
from tests.delivery.families import REAL_MODELS, check_family
from tests.delivery.shifts import ShiftsRun
from tests.delivery.sites import SITES_ROWS, check_sites
from tests.delivery.small_base import NUM_LAYERS, small_base
from tests.model.formats.llama_cpp import needs_llama_cpp
from tests.model.formats.real_models import download

pytestmark = [pytest.mark.net, pytest.mark.very_slow, pytest.mark.release, pytest.mark.timeout(3 * 3600)]


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The cache of the small bases."""
    return tmp_path_factory.mktemp("bases")


@pytest.fixture
def real_model() -> str:
    download(REAL_MODEL)
    return REAL_MODEL


@needs_llama_cpp
@pytest.mark.parametrize("case", [*map(DeliveryCase.parse, PAIRWISE_CASES)], ids=str)
def test_each_pair_of_features_delivers_the_trained_model(case: DeliveryCase, bases: Path, tmp_path: Path) -> None:
    check_case(case, model=str(small_base(case.model, bases, num_layers=case.num_layers)), folder=tmp_path)


@pytest.mark.parametrize("row", ["qlora", "private", "full"])
def test_a_fine_tune_of_a_real_model_is_delivered(row: str, real_model: str, tmp_path: Path) -> None:
    check_case(ROWS[row], model=real_model, folder=tmp_path)


def test_int8_delivers_a_real_model_as_good_as_that_of_fp32(real_model: str, tmp_path: Path) -> None:
    losses = {}
    for row in ("int8", "fp32"):
        (tmp_path / row).mkdir()
        losses[row] = check_case(ROWS[row], model=real_model, folder=tmp_path / row)["merged"]["exported_loss"]
    assert losses["int8"] <= losses["fp32"] + MAX_LOSS_GAP


@needs_llama_cpp
@pytest.mark.parametrize("name", REAL_MODELS)
def test_a_real_wrapped_model_reaches_the_programs_of_its_users(name: str, tmp_path: Path) -> None:
    check_family(name, folder=tmp_path)


@pytest.mark.parametrize("name", SITES_ROWS)
def test_unequal_sites_are_as_well_off_as_with_pooled_data(
    name: str, bases: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    row = SITES_ROWS[name]
    is_real = row.model == "real"
    model = request.getfixturevalue("real_model") if is_real else small_base(row.model, bases, num_layers=NUM_LAYERS)
    check_sites(row, model=str(model), folder=tmp_path)


@pytest.mark.parametrize("take_turns", [ShiftsRun.with_ctrl_c, ShiftsRun.with_hours])
def test_a_change_of_shift_loses_at_most_one_step(take_turns: Callable[[ShiftsRun], None], tmp_path: Path) -> None:
    with ShiftsRun(tmp_path) as run:
        run.publish()
        take_turns(run)
        assert max(run.lost_steps()) <= 1
