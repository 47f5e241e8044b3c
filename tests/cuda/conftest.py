"""The process that has the stub's GPU."""

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path

import pytest

from tests.cuda import stub


@pytest.fixture(scope="session")
def stub_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("stub")
    stub.build(folder)
    return folder


@pytest.fixture(scope="module")
def machine(request: pytest.FixtureRequest, stub_folder: Path) -> Iterator[Executor]:
    """A process with the card that is this fixture's parameter. It is no fork, because the stub must be loaded before torch."""
    with ProcessPoolExecutor(
        1, multiprocessing.get_context("spawn"), stub.plug_in, (request.param, stub_folder)
    ) as process:
        yield process
