"""Fixtures for the tests of new runs."""

from pathlib import Path

import pytest

from tests.node.conftest import _run_ids_that_stay_the_same, heldout, learner, run, store
from tests.node.runs import write_corpus

__all__ = ["_run_ids_that_stay_the_same", "heldout", "learner", "run", "store"]


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_corpus(tmp_path_factory.mktemp("corpus"))
