"""Replicas that exchange without a network. Random noise stands for their training progress."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from averaging.defence.admission import Admission, AdmissionDecision
from averaging.rule.codecs import CODECS
from averaging.rule.outer_optimizers import LocalMomentum
from averaging.rule.slice import Outcome, RemoteUpdate, Slice, Update
from averaging.rule.swarm_size import SwarmSize
from kernels import lattice
from protocol.identity import PeerId
from protocol.run.sync_methods import OUTER_METHODS
from tests.kernels.vectors import normal

NUMEL = 16 * 256 + 50
STRANGER = PeerId("stranger")


def noise(seed: int, scale: float = 1.0, numel: int = NUMEL) -> Tensor:
    return normal(numel, scale, seed)


class TrustingAdmission(Admission):
    """Accepts every readable update fully."""

    def limit(self, own: float) -> float:
        return math.inf

    def judge(self, peer: PeerId, distance: float, *, own: float, **_options: object) -> AdmissionDecision:
        if not distance < math.inf:
            return super().judge(peer, distance, own=own)
        return AdmissionDecision(kind="averaged", weight=1.0)

    def token_fractions(
        self, own: int, claims: Mapping[PeerId, int], *, proven: Collection[PeerId]
    ) -> dict[PeerId, float]:
        return super().token_fractions(own, claims, proven=claims.keys())


class OneSlice(Slice):
    """The replica of a model with a single slice."""

    def __init__(
        self,
        theta: Tensor,
        *,
        admission: Admission,
        loss: Callable[[Tensor], float | None] = lambda weights: None,
        codec: str = "4bit",
    ) -> None:
        outer = LocalMomentum(
            hyperparameters=OUTER_METHODS["local-momentum"].defaults,
            state={"momentum": torch.zeros(len(theta), dtype=LocalMomentum.STATE["momentum"])},
            swarm_size=SwarmSize(),
            shapes={"theta": theta.shape},
            span=slice(0, len(theta)),
        )
        super().__init__(
            theta,
            base=theta.to("cpu", torch.float32, copy=True),
            outer=outer,
            codec=CODECS[codec](len(theta), config=DEFAULT_CONFIG.rule.rounding),
            loss=loss,
            num_slices=1,
            config=DEFAULT_CONFIG,
        )
        self.admission = admission

    def average(self, partners: Sequence[RemoteUpdate]) -> Outcome:
        """`apply` for the update that was packed last."""
        assert self._pending is not None
        return self.apply(self._pending.own, partners)


def new_replica(theta: Tensor | None = None, *, trusts_all: bool = True, codec: str = "4bit") -> OneSlice:
    """A replica with the weights `theta`; without them, all replicas start from the same weights."""
    admission = TrustingAdmission() if trusts_all else Admission()
    return OneSlice(noise(0, 0.02) if theta is None else theta, admission=admission, codec=codec)


def train(replica: OneSlice, seed: int, scale: float = 1e-3) -> Tensor:
    """Change the weights as inner steps would, and return the change."""
    progress = noise(seed, scale, replica.theta.numel())
    replica.theta.add_(progress)
    return progress


def train_all(replicas: Sequence[OneSlice], round: int, scale: float = 1e-3) -> None:
    """Train each replica. Half of the progress is the same for all replicas, the other half is different."""
    for number, replica in enumerate(replicas):
        train(replica, 10**6 + round, scale * 0.5**0.5)
        train(replica, 100 * round + number, scale * 0.5**0.5)


def packed(replica: OneSlice, number: int, *, round: int = 0, tokens: int = 100) -> RemoteUpdate:
    """Pack the replica's update, and return it as partners receive it."""
    update: Update = replica.pack(round=round, tokens=tokens)
    return RemoteUpdate(
        peer=PeerId(f"peer{number}"), round=round, tokens=tokens, payload=memoryview(bytearray(update.payload))
    )


def update_of(weights: Tensor, *, tokens: int = 100, distance: float = 3e-3, is_trusted: bool = False) -> RemoteUpdate:
    """An update of STRANGER with any weights. It is readable up to about this distance per weight."""
    payload = lattice.encode(weights, torch.full((lattice.num_blocks(len(weights)),), distance))
    return RemoteUpdate(peer=STRANGER, round=0, tokens=tokens, payload=payload.numpy().data, is_trusted=is_trusted)


def exchange(replicas: Sequence[OneSlice], *, tokens: Sequence[int] | None = None) -> list[Outcome]:
    """One round in which all replicas are partners."""
    counts = tokens or [100] * len(replicas)
    updates = [packed(replica, number, tokens=counts[number]) for number, replica in enumerate(replicas)]
    return [replica.average(updates[:own] + updates[own + 1 :]) for own, replica in enumerate(replicas)]


def exchange_in_pairs(replicas: Sequence[OneSlice], generator: torch.Generator) -> list[Outcome]:
    """One round in random pairs. With an odd number of replicas, one has no partner."""
    order = torch.randperm(len(replicas), generator=generator).tolist()
    updates = [packed(replica, number) for number, replica in enumerate(replicas)]
    outcomes = []
    for place, number in enumerate(order):
        partner = order[place ^ 1 : (place ^ 1) + 1]
        outcomes.append(replicas[number].average([updates[other] for other in partner]))
    return outcomes


def spread(replicas: Sequence[OneSlice]) -> float:
    """Distance of all replicas from their mean."""
    weights = torch.stack([replica.base for replica in replicas]).double()
    return float((weights - weights.mean(0)).norm())


def mean_weights(replicas: Sequence[OneSlice]) -> Tensor:
    return torch.stack([replica.base for replica in replicas]).double().mean(0)
