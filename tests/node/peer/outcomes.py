"""Runs of a given length, and what the tests of complete peers expect at their end."""

from pathlib import Path
from typing import Any

import torch

from protocol.run.ledger import Ledger
from tests.bootstrap.stories import swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm

NAMES = ("a", "b", "c")
STEP_TOKENS = 64


def assert_one_model(swarm: VirtualSwarm, *names: str) -> None:
    """All peers hold exactly the same weights, and report that they do."""
    assert all(swarm.summaries[name].finished for name in names)
    assert all(swarm.summaries[name].agreed for name in names)
    assert all(torch.equal(swarm.weights(names[0]), swarm.weights(name)) for name in names)


def swarm_for(run: Run, folder: Path, *, num_steps: int, **settings: Any) -> VirtualSwarm:
    return swarm_of(run, folder, sync__total_tokens=num_steps * STEP_TOKENS, **settings)


def ledger_of(swarm: VirtualSwarm, name: str) -> Ledger:
    return swarm.peers[name].session.run.facts.ledger


def common_end(swarm: VirtualSwarm, *names: str) -> int:
    """The round in which all these peers have finished the run."""
    assert all(swarm.summaries[name].finished for name in names)
    (last_round,) = {swarm.peers[name].shown.progress.round for name in names}
    return last_round


def steps_of(swarm: VirtualSwarm, *names: str) -> int:
    return sum(len(swarm.events(name, "step")) for name in names)
