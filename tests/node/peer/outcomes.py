"""What the tests of complete peers expect at the end of a run."""

import torch

from tests.node.virtual_swarm import VirtualSwarm

NAMES = ("a", "b", "c")


def assert_one_model(swarm: VirtualSwarm, *names: str) -> None:
    """All peers hold exactly the same weights, and report that they do."""
    assert all(swarm.summaries[name].finished for name in names)
    assert all(swarm.summaries[name].agreed for name in names)
    assert all(torch.equal(swarm.weights(names[0]), swarm.weights(name)) for name in names)
