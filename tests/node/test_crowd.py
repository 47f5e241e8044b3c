"""The story of the benchmark `scale`, with a few peers."""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest

from tests.benchmarks.scale import measure


@pytest.mark.slow
def test_volunteers_on_home_uplinks_are_verified_and_get_the_final_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        row = pool.submit(measure, "public_4", work_min=5.0, limit_min=40.0, seed=0, events="").result()
    assert not row["errors"]
    assert row["verified_min"] is not None
    assert row["with_final_model"] == 1.0
    assert not row["still_online"]
