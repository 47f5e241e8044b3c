"""Small models, loops and stories for the tests with a fake peer."""

from collections.abc import Callable

from torch import nn

from llm_node import Swarm
from node.learners.script.channel import ScriptChannel
from node.learners.script.script_learner import ScriptLearner
from node.rounds.training_state import ALL_WEIGHTS


def net(value: float | None = None) -> nn.Module:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    if value is not None:
        for parameter in model.parameters():
            nn.init.constant_(parameter, value)
    return model


def values_of(model: nn.Module) -> set[float]:
    return {value for parameter in model.parameters() for value in parameter.flatten().tolist()}


def train(swarm: Swarm, step: Callable[[], object] = lambda: None) -> Swarm:
    """Take steps until the run ends."""
    with swarm:
        while True:
            step()
            swarm.step(1)
    return swarm


def add_one(learner: ScriptLearner, channel: ScriptChannel) -> None:
    with learner.changing(ALL_WEIGHTS):
        learner.flat.theta += 1
