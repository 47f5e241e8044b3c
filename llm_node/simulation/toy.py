"""A toy problem that replaces the model in simulations, so that one process can train thousands of peers.

Peer i minimises ½‖θ − c_i‖² with noisy gradients: θ ← θ − η·(θ − c_i + ν·ξ), where ξ is standard normal. Its optimum is
c_i = c + h·ζ_i, where c is the common optimum. The difference stands for the peer's own data. The loss is
½·mean((θ − c)²). Without averaging it ends near ½h²; for the mean of all replicas it ends near zero.

Pipeline stages learn the same problem, and exchange messages of the real size. Their hidden states have width zero, so
that the node's real pipeline code needs almost no time for them. Each pass takes the virtual time that the scenario
defines.

Shapes: P parameters, B sequences, T tokens.
"""

import asyncio
import functools
from collections.abc import Callable, Mapping
from typing import ParamSpec, TypeVar

import numpy as np
import torch
from torch import Tensor, nn

from llm_node.simulation.scenario import Scenario
from model.architectures.compiling import LayerCompiler
from model.architectures.layers.attention import KeyValueCache
from model.architectures.transformer import Stage
from model.training.flat_parameters import FlatWeights
from model.training.optimizer import InnerOptimizer
from model.training.trainer import StepStats
from node.data.batches import LocalSource
from node.data.work_unit_choice import WorkUnitChoice
from node.learners.pipeline.codec import ActivationCodec, ActivationFormat, PayloadFormat
from node.learners.pipeline.stage_learner import StageLearner
from node.learners.pipeline.stage_trainer import StageTrainer
from node.rounds.learner import Learner
from node.runtime.compute import Compute
from node.swarm.session import Session
from protocol.run.manifest import Manifest
from protocol.simulated.streams import StubPayload

STEP_TOKENS = 1000
LEARNING_RATE = 0.02
_GRADIENT_NOISE = 1.0
"""Standard deviation of the gradient noise. The coordinates of the common optimum have standard deviation 1."""
_DATA_SPREAD = 0.3
"""Standard deviation of the difference between a peer's own optimum and the common one."""
_BACKWARD_PASSES, _LOSS_PASSES = 3.0, 1.0
"""Time of a backward pass, and of head and loss, divided by that of a forward pass. A backward pass repeats the forward
pass."""

A = ParamSpec("A")
T = TypeVar("T")


class Problem:
    """The problem of peer `number`."""

    def __init__(self, scenario: Scenario, number: int) -> None:
        self._num_parameters = scenario.swarm.parameters
        self.common_optimum = self._draw(np.random.default_rng((scenario.swarm.seed, 0)))
        self._random = np.random.default_rng((scenario.swarm.seed, 1, number))
        self._optimum = self.common_optimum + _DATA_SPREAD * self._draw(self._random)

    def step(self, theta: Tensor, learning_rate: float) -> None:
        """Take one inner step, which changes θ [P] in place."""
        theta.lerp_(self._optimum, learning_rate).sub_(self._draw(self._random), alpha=learning_rate * _GRADIENT_NOISE)

    def loss(self, theta: Tensor) -> float:
        """The loss of θ [P]."""
        return 0.5 * float((theta - self.common_optimum).square().mean())

    def _draw(self, random: np.random.Generator) -> Tensor:
        return torch.from_numpy(random.standard_normal(self._num_parameters, dtype=np.float32))


class _Descent(InnerOptimizer):
    """Lets `Problem` take the steps of the inner optimizer, with the learning rate that the run's schedule sets."""

    def __init__(self, theta: Tensor, problem: Problem) -> None:
        super().__init__([{"params": [theta]}])
        self._theta = theta
        self._problem = problem

    def step(self) -> None:  # type: ignore[override]
        self._problem.step(self._theta, self.param_groups[0]["lr"])


class ToyStage(Stage):
    """A pipeline stage with P parameters and no layers. Its passes take virtual time and compute nothing.

    Args:
        number: the number of the stage.
        spend: called for each pass with the time that it takes, in forward passes.
        num_parameters: P.
    """

    def __init__(self, number: int, spend: Callable[[float], None], num_parameters: int) -> None:
        nn.Module.__init__(self)  # skips Stage.__init__, which would create layers
        self.number = number
        self.compiler = LayerCompiler()
        self._spend = spend
        self.theta = nn.Parameter(torch.zeros(num_parameters))

    def embed(self, tokens: Tensor) -> Tensor:
        return torch.zeros(*tokens.shape, 0)

    def forward(self, hidden: Tensor, cache: KeyValueCache | None = None, *, positions: Tensor | None = None) -> Tensor:
        self._spend(1.0)
        result = hidden + self.theta[:0].sum()
        if result.requires_grad:
            # A backward pass repeats the forward pass, so only the rest of its time is spent here.
            result.register_hook(lambda _: self._spend(_BACKWARD_PASSES - 1.0))  # type: ignore[no-untyped-call]
        return result

    def final_loss(self, hidden: Tensor, targets: Tensor) -> Tensor:
        self._spend(_LOSS_PASSES)
        return hidden.sum() + self.theta[:0].sum()


class ToyLearner(Learner):
    """Trains the whole toy model. Each step takes `step_s()` virtual seconds."""

    def __init__(self, manifest: Manifest, problem: Problem, *, compute: Compute, step_s: Callable[[], float]) -> None:
        self._problem = problem
        self._step_s = step_s
        theta = torch.zeros_like(problem.common_optimum)
        super().__init__(manifest, FlatWeights({"theta": theta.shape}, theta), compute=compute)

    async def step(self, lr_share: float) -> tuple[StepStats, float]:
        seconds = self._step_s()
        await asyncio.sleep(seconds)
        self._problem.step(self.flat.theta, LEARNING_RATE * lr_share)
        self.state.count_step(STEP_TOKENS)
        return StepStats(loss=0.0, tokens=STEP_TOKENS), seconds

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float:
        return self._problem.loss(self.flat.theta if weights is None else weights["theta"])


class _ToyStageTrainer(StageTrainer):
    """Lets `Problem` take the optimizer's steps."""

    def __init__(self, manifest: Manifest, model: ToyStage, problem: Problem) -> None:
        self._problem = problem
        super().__init__(manifest, model)

    def restart(self) -> None:
        self.optimizer = _Descent(self.flat.theta, self._problem)


def toy_stage_learner(session: Session, problem: Problem, model: ToyStage) -> StageLearner:
    """The learner of a stage of the toy model. Its sequences contain only token 0, and its payloads have no content."""
    zeros = np.zeros(8 * session.manifest.inner.sequence_tokens + 1, dtype=np.uint16)
    choice = WorkUnitChoice(session.run, heartbeat_s=session.service.heartbeat_s)
    real = ActivationCodec.of_run(session.manifest)
    return StageLearner(
        _ToyStageTrainer(session.manifest, model, problem),
        session=session,
        source=LocalSource(zeros, choice=choice, progress=session.progress),
        heldout=zeros[:0],
        codec=ActivationCodec(_ToyFormat(real.activations), _ToyFormat(real.gradients)),
    )


class ToyCompute(Compute):
    """Runs functions directly. Each call takes the virtual time that the function has passed to `spend`. A forward pass
    takes `forward_s()` seconds."""

    def __init__(self, forward_s: Callable[[], float]) -> None:
        self.busy_s = 0.0
        self._forward_s = forward_s
        self._spent_s = 0.0

    def spend(self, num_passes: float) -> None:
        """Add the time of `num_passes` forward passes to the call in progress."""
        self._spent_s += num_passes * self._forward_s()

    async def run(self, function: Callable[A, T], /, *args: A.args, **kwargs: A.kwargs) -> T:
        self._spent_s = 0.0
        result = function(*args, **kwargs)
        if (spent_s := self._spent_s) > 0.0:
            self.busy_s += spent_s
            await asyncio.sleep(spent_s)
        return result


class _ToyFormat(ActivationFormat):
    """Creates payloads that have the real size but no content."""

    def __init__(self, real: PayloadFormat) -> None:
        PayloadFormat.__init__(self, real.shape, real.num_bytes)
        self._hidden = torch.zeros(*real.shape[:2], 0)
        self._payload = memoryview(_stub(self.num_bytes))

    def encode(self, tensor: Tensor, positions: Tensor | None = None) -> memoryview:
        return self._payload

    def decode(self, data: memoryview | bytes | bytearray) -> Tensor:
        return self._hidden

    def decode_positions(self, data: memoryview | bytes | bytearray) -> None:
        return None


_stub = functools.cache(StubPayload)  # all peers share the memory of a payload
