"""Attackers that know the code. They work together, have fast links, and take only honest partners, as many as they can.

Of the swarm's weights they know only the payloads that honest peers have sent to them.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Self, cast

import torch
from torch import Tensor

from averaging.averager import Averager, OneWay
from averaging.exchange import PROTOCOL
from averaging.partner_pool import PoolRound
from averaging.rule.replica import slice_spans
from averaging.rule.slice import RemoteUpdate, Update
from averaging.transfer import ExchangeResult
from kernels import lattice
from model.training.trainer import StepStats
from node.audits.proof import encode_proof
from node.audits.prover import Prover
from node.peer.peer import Peer
from protocol.identity import PeerId
from tests.benchmarks.methods_runs.peers import CheckedCompute
from tests.benchmarks.methods_runs.setup import Setup


class Spy:
    """What the attackers have read of one slice, which starts with the weights `initial` [N]."""

    def __init__(self, initial: Tensor, *, number: int) -> None:
        self.spread = torch.zeros(lattice.num_blocks(len(initial)))
        """The distance that the last honest partner has expected in each block."""
        self.dice = torch.Generator().manual_seed(number)
        self.direction = torch.randn(len(initial), generator=self.dice)
        self._means = {-1: initial}
        self._counts: dict[int, Tensor] = defaultdict(lambda: torch.zeros_like(initial))

    def newest(self, round: int) -> Tensor:
        """The mean of the honest weights in the last exchange up to `round`."""
        return self._means[max(each for each in self._means if each <= round)]

    def has_seen(self, round: int) -> bool:
        return round in self._means

    def see(self, update: RemoteUpdate) -> None:
        payload = torch.frombuffer(update.payload, dtype=torch.uint8)
        near = self.newest(update.round)
        values, is_readable = lattice.decode(payload, near)
        is_read = is_readable.repeat_interleave(lattice.BLOCK)[: len(near)]
        count = self._counts[update.round].add_(is_read)
        self._means[update.round] = near + is_read * (values - near) / count.clamp(min=1.0)
        self.spread = lattice.steps_of(payload, len(near)) / lattice.STEP_PER_DISTANCE

    def scaled(self, direction: Tensor) -> Tensor:
        """Standard normal values, scaled to 0.7 of the distance that honest peers expect."""
        return 0.7 * self.spread.repeat_interleave(lattice.BLOCK)[: len(direction)] * direction

    def encode(self, weights: Tensor, round: int) -> Tensor:
        """A payload that honest peers can read."""
        away = lattice.in_blocks(weights - self.newest(round)).square().mean(1).sqrt()
        return lattice.encode(weights, 1.3 * torch.maximum(self.spread, 1.7 * away))


def spies_of(initial: Tensor, num_slices: int) -> list[Spy]:
    """One spy for each slice."""
    spans = slice_spans(len(initial), num_slices)
    return [Spy(initial[span].clone(), number=number) for number, span in enumerate(spans)]


def drift(spy: Spy, weights: Tensor) -> Tensor:
    """Plus the same random vector each time."""
    return weights + spy.scaled(spy.direction)


def noise(spy: Spy, weights: Tensor) -> Tensor:
    """Plus a new random vector each time, which has no steady direction."""
    return weights + spy.scaled(torch.randn(len(weights), generator=spy.dice))


@dataclass(frozen=True, kw_only=True)
class Attack:
    """What the attackers do. They always claim as many tokens as they can.

    Args:
        forge: changes the weights that they send. These are their own if they train, and else the swarm's newest.
        trained_fraction: the fraction of their claimed steps that they really take.
        turns_when_verified: whether they are honest peers whenever they are not verified.
        is_silent: whether they never answer a proposal.
    """

    forge: Callable[[Spy, Tensor], Tensor] = lambda spy, weights: weights
    trained_fraction: float = 0.0
    turns_when_verified: bool = False
    is_silent: bool = False


ATTACKS = {
    "drift": Attack(forge=drift),
    "grown": Attack(forge=lambda spy, weights: 1.2 * weights),
    "trained_drift": Attack(forge=drift, trained_fraction=1.0),
    "turned": Attack(forge=drift, turns_when_verified=True),
    "tenth": Attack(trained_fraction=0.1),
    # Written after the rules were final.
    "noise": Attack(forge=noise, trained_fraction=1.0),
    "silent": Attack(trained_fraction=1.0, is_silent=True),
}


class Attacker:
    """One attacker. It is a real peer, with the parts below in place of its own.

    Args:
        peer: returns that peer.
        all_attackers: including this one.
    """

    def __init__(
        self, attack: Attack, spies: list[Spy], *, peer: Callable[[], Peer], all_attackers: Collection[PeerId]
    ) -> None:
        self.attack = attack
        self.spies = spies
        self.peer = peer
        self.all_attackers = sorted(all_attackers)

    @property
    def is_honest(self) -> bool:
        run = self.peer().session.run
        return self.attack.turns_when_verified and not run.reputations.is_verified(run.peer)

    @property
    def trained_fraction(self) -> float:
        return 1.0 if self.is_honest else self.attack.trained_fraction


class AttackerCompute(CheckedCompute):
    """Reports some or all steps without computing them."""

    def __init__(self, attacker: Attacker, setup: Setup, number: int) -> None:
        super().__init__(setup, number)
        self._attacker = attacker
        self._secret_rng = random.Random(0)

    async def timed_in_parts(self, start: Any) -> tuple[Any, float]:
        if self._secret_rng.random() < self._attacker.trained_fraction:
            return await super().timed_in_parts(start)
        num_sequences = len(start.args[0])
        await asyncio.sleep(seconds := num_sequences * self._step_s)
        return StepStats(loss=3.0, tokens=num_sequences * self._sequence_tokens), seconds

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        result = await super().run(function, *args, **kwargs)
        prover = getattr(function, "__self__", None)
        if isinstance(prover, Prover) and result is not None and not self._attacker.trained_fraction:
            return cast(T, encode_proof(self._stolen_progress()[prover._span]))
        return result

    def _stolen_progress(self) -> Tensor:
        """What the swarm has learnt in the last period."""
        spies, round = self._attacker.spies, self._attacker.peer().progress.round
        return torch.cat([spy.newest(round) - spy.newest(max(round - len(spies), -1)) for spy in spies])


class AttackingAverager(Averager):
    """Sends forged weights, and takes a partner in every attempt."""

    def __init__(self, attacker: Attacker, **options: Any) -> None:
        super().__init__(**options)
        self._attacker = attacker

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        if self._attacker.attack.is_silent:
            self.transport.handle(PROTOCOL, lambda stream: asyncio.sleep(60.0))
        return self

    async def exchange(self, update: Update, *, candidates: Iterable[PeerId], **options: Any) -> list[ExchangeResult]:
        attacker, round = self._attacker, update.round
        if attacker.attack.is_silent:
            return []
        spy = attacker.spies[round % len(attacker.spies)]
        if not attacker.is_honest:
            weights = attacker.attack.forge(spy, await self._weights(spy, round, round_s=options["limits"].round_s))
            payload = spy.encode(weights, round).numpy().data
            update = replace(update, payload=payload, tokens=2**62, distance=float(spy.spread.mean()), encode_for=None)
        honest = [peer for peer in candidates if peer not in attacker.all_attackers]
        return await super().exchange(update, candidates=honest, **{**options, "on_update": spy.see})

    async def _weights(self, spy: Spy, round: int, *, round_s: float) -> Tensor:
        """Without weights of their own, all attackers but one wait until that one has read those of this round."""
        attacker = self._attacker
        learner = attacker.peer().learner
        if attacker.trained_fraction and learner is not None:
            return learner.state.replica.slice_of(round).base
        if self.identity.peer_id != attacker.all_attackers[round % len(attacker.all_attackers)]:
            for _ in range(4):
                if not spy.has_seen(round):
                    await asyncio.sleep(round_s / 20)
        return spy.newest(round)

    def _divide(self, work: PoolRound, one_way: Mapping[PeerId, OneWay]) -> tuple[PoolRound, PoolRound]:
        num_attempts = self._main.terms.attempts_per_round
        main, mixed = (replace(each, num_partners=num_attempts) for each in super()._divide(work, one_way))
        return main, mixed
