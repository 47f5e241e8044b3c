"""These tests use the same tiny run as those of the node."""

from tests.node.conftest import _run_ids_that_stay_the_same, heldout, learner, run, store

__all__ = ["_run_ids_that_stay_the_same", "heldout", "learner", "run", "store"]
