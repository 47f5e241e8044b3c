"""Two stages that compute a micro-batch without a network."""

from torch import Tensor

from model.architectures.initial_weights import initialise
from model.architectures.transformer import Stage
from node.pipeline.passes.worker import StageWorker, Visit
from tests.node.pipeline.stages import CONFIG, SEQUENCES, TOKENS

SHAPE = (SEQUENCES, TOKENS, CONFIG.hidden_size)


def two_workers() -> tuple[StageWorker, StageWorker]:
    parts = [Stage(CONFIG, number, 2) for number in range(2)]
    for part in parts:
        initialise(part, seed=1)
    first, second = map(StageWorker, parts)
    return first, second


def run_forward(first: StageWorker, second: StageWorker, tokens: Tensor) -> tuple[Visit, Visit, Tensor]:
    """Compute the loss of a micro-batch.

    Returns:
        Its visits to both stages, and the gradient for the backward pass of the second one.
    """
    at_first = first.admit(tokens)
    at_second = second.admit(first.forward(at_first), tokens)
    return at_first, at_second, first.loss(at_first, second.forward(at_second))[1]
