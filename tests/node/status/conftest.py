"""Fixtures for the tests of the status page."""

import pytest

from protocol.simulated.virtual_time import run_virtual
from tests.node.runs import Run
from tests.node.status.rollback_story import Shown, rollback_story


@pytest.fixture(scope="session")
def rollbacks(run: Run, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Shown]:
    """What the organiser and a volunteer see of a run with two rollbacks."""
    return run_virtual(rollback_story(run, tmp_path_factory.mktemp("rollbacks")))
