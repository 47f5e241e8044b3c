"""Trials run in the process of the test, unless it is marked `net`."""

import contextlib
from collections.abc import Iterator

import pytest

from tests.model.architectures.wrapped.families import trials_in_this_process


@pytest.fixture(autouse=True)
def _quick_trials(request: pytest.FixtureRequest) -> Iterator[None]:
    with contextlib.nullcontext() if request.node.get_closest_marker("net") else trials_in_this_process():
        yield
