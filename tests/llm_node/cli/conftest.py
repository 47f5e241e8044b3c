"""Fixtures for the tests of the command line."""

from pathlib import Path

import pytest

from tests.node.conftest import _run_ids_that_stay_the_same, heldout, learner, run, store

__all__ = ["_run_ids_that_stay_the_same", "heldout", "learner", "run", "store"]


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return tmp_path / "home"
