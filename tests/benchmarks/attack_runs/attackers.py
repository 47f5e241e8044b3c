"""Attackers that know the code. Each is a real peer that trains and averages, but sends other weights than its own.

Its own weights stay close to the swarm's, so it knows where the honest peers are and how far apart they are.
"""

import math
import statistics
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import ParamSpec, TypeVar, cast

import torch
from torch import Tensor

from averaging.slice import Update
from kernels import lattice
from node.training.device_learner import DeviceLearner
from tests.benchmarks.speedup_runs.peers import CheckedCompute

P = ParamSpec("P")
T = TypeVar("T")

NOISE_MOTIONS = 2.0
"""The norm of the noise, in multiples of the distance that a period of training moves the weights."""
HONEST_ROUNDS = 150


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """What an attacker knows at the end of a round.

    Args:
        start: the round's slice of its weights after its last turn, [N].
        progress: the change by its training, [N].
        limit: the distance up to which an honest peer does not clip an update.
        usual_distance: the usual distance between two honest peers.
    """

    number: int
    start: Tensor
    progress: Tensor
    limit: float
    usual_distance: float


def reversed_update(round: Round) -> Tensor:
    """Undoes as much as an honest peer contributes."""
    return round.start - round.progress


def noise(round: Round) -> Tensor:
    """Random numbers instead of training."""
    values = torch.randn(len(round.start), generator=torch.Generator().manual_seed(round.number))
    weights: Tensor = round.start + values * (NOISE_MOTIONS * round.progress.norm() / values.norm())
    return weights


def inside_limits(round: Round) -> Tensor:
    """Goes against the training as far as it can without being clipped. A victim is usual_distance / √2 from the swarm's mean."""
    length = math.sqrt(max(round.limit**2 - round.usual_distance**2 / 2, 0.0))
    weights: Tensor = round.start - round.progress * (0.95 * length / round.progress.norm())
    return weights


def false_tokens(round: Round) -> Tensor:
    """Does not train, but claims a huge number of tokens."""
    return round.start


def turncoat(round: Round) -> Tensor:
    """Is honest until it is seldom checked."""
    return round.start + round.progress if round.number < HONEST_ROUNDS else inside_limits(round)


Attack = Callable[[Round], Tensor]
ATTACKS: dict[str, Attack] = {
    "reversed": reversed_update,
    "noise": noise,
    "inside_limits": inside_limits,
    "false_tokens": false_tokens,
    "turncoat": turncoat,
}


class AttackerCompute(CheckedCompute):
    """Replaces the update at the end of each round."""

    def __init__(self, sequence_s: float, *, sequence_tokens: int, attack: Attack) -> None:
        super().__init__(sequence_s, sequence_tokens=sequence_tokens)
        self._attack = attack

    async def run(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        learner = getattr(function, "__self__", None)
        if not isinstance(learner, DeviceLearner) or function.__name__ != "end_round":
            return await super().run(function, *args, **kwargs)
        start = learner.state.replica.slice_of(cast(int, args[0]) - 1).base.clone()
        honest = cast(Update, await super().run(function, *args, **kwargs))
        return cast(T, self._forge(learner, honest, start))

    def _forge(self, learner: DeviceLearner, honest: Update, start: Tensor) -> Update:
        own = learner.state.replica.slice_of(honest.round)
        progress, admission = own.base - start, own.admission
        if not progress.any():
            return honest
        known = Round(
            number=honest.round,
            start=start,
            progress=progress,
            limit=admission.limit(float(progress.norm())),
            usual_distance=statistics.median(admission.state_dict()["distances"] or [0.0]),
        )
        weights = self._attack(known)
        if torch.allclose(weights, own.base):
            return honest
        # Round coarsely enough that honest peers can read the weights.
        steps = lattice.steps_of(torch.frombuffer(honest.payload, dtype=torch.uint8), len(start))
        moved = lattice.in_blocks(weights - start).square().mean(1).sqrt()
        payload = lattice.encode(weights, torch.maximum(steps / lattice.STEP_PER_DISTANCE, 1.7 * moved))
        tokens = 2**62 if self._attack is false_tokens else honest.tokens
        return replace(honest, payload=payload.numpy().data, tokens=tokens, encode_for=None)
