"""Fixtures for the tests of new runs."""

from pathlib import Path

import pytest

from tests.node.runs import write_corpus


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_corpus(tmp_path_factory.mktemp("corpus"))
