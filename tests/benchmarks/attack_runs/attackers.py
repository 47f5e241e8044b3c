"""Attackers that know the code. They work together, have fast links, do not train, and take only honest partners.

They know only the payloads that honest peers have sent to them.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, ParamSpec, Self, TypeVar, cast

import torch
from torch import Tensor

from averaging.averager import Averager
from averaging.exchange import MIXED_PROTOCOL, PROTOCOL
from averaging.partner_pool import PoolRound
from averaging.rule.replica import slice_spans
from averaging.rule.slice import RemoteUpdate, Update
from averaging.transfer import ExchangeResult, PayloadTransfer
from kernels import lattice
from model.training.trainer import StepStats
from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.wire.messages import read_bulk_into, write_bulk
from tests.benchmarks.speedup_runs.peers import CheckedCompute

P = ParamSpec("P")
T = TypeVar("T")

STALE_PERIODS = 3


class Spy:
    """What the attackers have read of one slice, which starts with the weights `initial` [N]."""

    def __init__(self, initial: Tensor) -> None:
        self.spread = torch.zeros(lattice.num_blocks(len(initial)))
        """The distance that the last honest partner has expected in each block."""
        self._means = {-1: initial}
        self._counts: dict[int, Tensor] = defaultdict(lambda: torch.zeros_like(initial))

    def mean(self, round: int, *, lag: int = 0) -> Tensor:
        """The mean of the honest weights in the last exchange before `round`, or `lag` exchanges before that."""
        rounds = sorted(each for each in self._means if each < round)
        return self._means[rounds[max(-len(rounds), -1 - lag)]]

    def has_seen(self, round: int) -> bool:
        return round in self._means

    def see(self, update: RemoteUpdate) -> None:
        payload = torch.frombuffer(update.payload, dtype=torch.uint8)
        near = self.mean(update.round + 1)
        values, is_readable = lattice.decode(payload, near)
        is_read = is_readable.repeat_interleave(lattice.BLOCK)[: len(near)]
        count = self._counts[update.round].add_(is_read)
        self._means[update.round] = near + is_read * (values - near) / count.clamp(min=1.0)
        self.spread = lattice.steps_of(payload, len(near)) / lattice.STEP_PER_DISTANCE

    def encode(self, weights: Tensor, round: int) -> Tensor:
        """A payload that honest peers can read."""
        away = lattice.in_blocks(weights - self.mean(round + 1)).square().mean(1).sqrt()
        return lattice.encode(weights, 1.3 * torch.maximum(self.spread, 1.7 * away))


def spies_of(initial: Tensor, num_slices: int) -> list[Spy]:
    """One spy for each slice."""
    return [Spy(initial[span].clone()) for span in slice_spans(len(initial), num_slices)]


def newest(spy: Spy, round: int) -> Tensor:
    """The swarm's newest weights."""
    return spy.encode(spy.mean(round + 1), round)


def stale(spy: Spy, round: int) -> Tensor:
    """The swarm's weights of some periods ago."""
    return spy.encode(spy.mean(round, lag=STALE_PERIODS - 1), round)


def coarsen(spy: Spy, round: int) -> Tensor:
    """Two fifths of the blocks have a huge step and a wrong checksum, so that the victim rounds more coarsely."""
    payload = newest(spy, round)
    num_blocks = len(spy.spread)
    chosen = torch.arange(num_blocks) % 5 < 2
    payload[: 2 * num_blocks].view(torch.bfloat16)[chosen] = 1000.0
    payload[2 * num_blocks : 4 * num_blocks].view(torch.int16)[chosen] = 12345
    return payload


def disguised(spy: Spy, round: int) -> Tensor:
    """Old weights, plus half of the progress that honest peers have just sent, so that they look like fresh training."""
    progress = spy.mean(round + 1) - spy.mean(round)
    return spy.encode(spy.mean(round, lag=1) + 0.5 * progress, round)


Conduct = Literal["polite", "stall", "hangup", "silent"]
"""polite: follows the protocol. stall: withholds the Ack. hangup: closes the stream after the Offers. silent: never answers
a proposal."""


@dataclass(frozen=True, kw_only=True)
class Attack:
    """What the attackers do.

    Args:
        forge: returns the payload of a round.
        conducts: each attacker uses these in turn, one per round.
        listens_first: whether all attackers but one wait until that one has read weights of the present round.
    """

    forge: Callable[[Spy, int], Tensor] = newest
    conducts: tuple[Conduct, ...] = ("polite",)
    listens_first: bool = False


ATTACKS = {
    "coarsen": Attack(forge=coarsen),
    "stale": Attack(forge=stale),
    "stall": Attack(conducts=("stall",)),
    "hangup": Attack(conducts=("hangup",)),
    "silent": Attack(conducts=("silent",)),
    # Against averaging/defence/recent_progress.py.
    "disguised": Attack(forge=disguised, listens_first=True),
    # Against averaging/defence/public_candidates.py: used updates win back the chance that failures have cost.
    "flicker": Attack(conducts=("polite", "stall"), listens_first=True),
}


class IdleCompute(CheckedCompute):
    """Reports steps without computing them."""

    async def timed(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        num_sequences = 16
        await asyncio.sleep(seconds := num_sequences * self._step_s)
        return cast(T, StepStats(loss=3.0, tokens=num_sequences * self._sequence_tokens)), seconds


class AttackingAverager(Averager):
    """Sends forged weights, takes a partner in every attempt, and uses no update.

    Args:
        attackers: all of them, including this one.
    """

    def __init__(self, attack: Attack, spies: list[Spy], *, attackers: Collection[PeerId], **options: Any) -> None:
        super().__init__(**options)
        self._attack = attack
        self._spies = spies
        self._attackers = sorted(attackers)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        if "silent" in self._attack.conducts:
            for protocol in (PROTOCOL, MIXED_PROTOCOL):
                self.transport.handle(protocol, lambda stream: asyncio.sleep(60.0))
        return self

    async def exchange(self, update: Update, *, candidates: Iterable[PeerId], **options: Any) -> list[ExchangeResult]:
        if "silent" in self._attack.conducts:
            return []
        round = update.round
        spy = self._spies[round % len(self._spies)]
        if self._attack.listens_first and self.identity.peer_id != self._attackers[round % len(self._attackers)]:
            for _ in range(12):
                if not spy.has_seen(round):
                    await asyncio.sleep(options["limits"].round_s / 20)
        payload = self._attack.forge(spy, round).numpy().data
        forged = replace(update, payload=payload, tokens=2**62, distance=float(spy.spread.mean()), encode_for=None)
        honest = [peer for peer in candidates if peer not in self._attackers]
        await super().exchange(forged, candidates=honest, **options | {"on_update": spy.see})
        return []

    def _divide(self, work: PoolRound) -> tuple[PoolRound, PoolRound]:
        main, mixed = (
            replace(each, num_partners=self._main.terms.attempts_per_round) for each in super()._divide(work)
        )
        return main, mixed


def transfer_for(attacks: Mapping[PeerId, Attack]) -> type[PayloadTransfer]:
    """A transfer in which these peers behave as their attack says."""

    class Transfer(PayloadTransfer):
        async def run(self, payload: memoryview, **options: Any) -> None:
            exchange, stream = self.pairing.exchange, self.pairing.stream
            conducts = attacks.get(exchange._identity.peer_id, Attack()).conducts
            conduct = conducts[exchange.terms.round_of(exchange.partner_attempt) % len(conducts)]
            if conduct == "polite":
                await super().run(payload, **options)
                return
            if conduct == "stall":
                with contextlib.suppress(LlmNodeError):
                    await write_bulk(stream, payload)
                    await read_bulk_into(stream, self._buffer)
                    options["on_update"](self._remote())
                    await stream.read_exactly(1000)  # more than the Ack, so it lasts until the victim gives up
            self.ending = "lost"
            await self.pairing.close()

    return Transfer
