"""The DiLoCo of the benchmark `speedup` takes the same steps as torchft's.

data/torchft.json holds trajectories of torchft.local_sgd.DiLoCo (nightly of 2026-10-26) with torch.optim.SGD as outer
optimizer: learning rate 0.7 and Nesterov momentum 0.9, or plain (1 and 0). Two replicas take three steps of SGD with
learning rate 0.1 per round, each towards its own target.
"""

import json
from pathlib import Path

import pytest
import torch

from tests.benchmarks.rivals import diloco

REFERENCE = json.loads((Path(__file__).parent / "data" / "torchft.json").read_text())


@pytest.mark.parametrize("name", ["nesterov", "plain"])
def test_replicas_take_the_same_steps_as_with_torchft(name: str) -> None:
    phi, targets = torch.tensor(REFERENCE["start"]), torch.tensor(REFERENCE["targets"])
    thetas, momentum = [phi.clone() for _ in targets], torch.zeros_like(phi)
    for expected in REFERENCE[name]:
        for theta, target in zip(thetas, targets, strict=True):
            for _ in range(3):
                theta.sub_(theta - target, alpha=0.1)
        diloco(thetas, phi, momentum, **({"alpha": 0.0, "beta": 1.0} if name == "plain" else {}))
        for theta in thetas:
            torch.testing.assert_close(theta, torch.tensor(expected), rtol=1e-5, atol=1e-6)
