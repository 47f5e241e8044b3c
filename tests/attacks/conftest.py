"""The attacks use the same tiny run as the tests of the node."""

from tests.node.conftest import _run_ids_that_stay_the_same, run

__all__ = ["_run_ids_that_stay_the_same", "run"]
