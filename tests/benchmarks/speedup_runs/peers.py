"""Trains a row with real peers. Only time and the network are simulated."""

import asyncio
import contextlib
import functools
import random
from collections import Counter
from collections.abc import Callable
from typing import ParamSpec, TypeVar
from unittest import mock

from torch import Tensor

from node.events.event import NodeEvent
from node.events.log import EventLog
from node.events.training import (
    ExchangeEnded,
)
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.swarm.service import Resources
from node.training.trainer import Trainer
from protocol.directory import validate_entry
from protocol.identity import Identity
from protocol.invitations import Ticket
from protocol.simulated.network import MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.benchmarks.speedup_runs.setup import Result, Setup
from tests.node.virtual_swarm import StepCompute
from tests.protocol.samples import ticket
from tests.protocol.uplinks import SharedUplinks

P = ParamSpec("P")
T = TypeVar("T")

LATENCY_S = 0.05
CURVE_POINTS = 8
FINAL_ROUNDS = 5
"""Peers need at most this many further rounds to agree on the final model."""
LOSS_CHECK_STEPS = 1 / 12
"""Time of one loss check, in steps: as with the 10m preset, a forward pass over a quarter of a step's tokens."""


def train_peers(setup: Setup) -> Result:
    """Let the peers of a row train until the run ends."""
    return train_swarm(RowSwarm(setup))


def train_swarm(swarm: "RowSwarm") -> Result:
    """Run a swarm in virtual time."""
    # In virtual time, peers would measure the held-out loss after every round. That takes longer than the training.
    with mock.patch("node.training.rounds.EVALUATION_SHARE", 0.0):
        return run_virtual(swarm.train())


def identity_of(number: int) -> Identity:
    """The key of a row's peer."""
    return Identity.generate(bytes([number + 1]) * 32)


class CheckedCompute(StepCompute):
    """Also adds the time of the partners' loss checks to the next step."""

    def __init__(self, step_s: float) -> None:
        super().__init__(step_s, call_s=0.01)
        self._owed_s = 0.0
        self.num_checks = 0
        """Forward passes for loss checks."""

    async def run(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        trainer = getattr(function, "__self__", None)
        if not isinstance(trainer, Trainer) or function.__name__ != "apply":
            return await super().run(function, *args, **kwargs)
        with mock.patch.object(trainer.replica, "_loss", wraps=trainer.replica._loss) as loss:
            result = function(*args, **kwargs)
        self.num_checks += loss.call_count
        self._owed_s += loss.call_count * LOSS_CHECK_STEPS * self._step_s
        return result

    async def timed(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        owed_s, self._owed_s = self._owed_s, 0.0
        await asyncio.sleep(owed_s)
        return await super().timed(function, *args, **kwargs)


class RowSwarm:
    """The peers of one row."""

    def __init__(self, setup: Setup) -> None:
        self._setup, self._row, self._round_s = setup, setup.row, setup.manifest.sync.round_s
        self._network = SharedUplinks(lambda peer: setup.row.uplink_bytes_per_s, latency_s=LATENCY_S)
        self._peers: dict[int, Peer] = {}
        self._exchanges: Counter[str] = Counter()
        self._sent_bytes = 0

    async def train(self) -> Result:
        curve = []
        async with asyncio.TaskGroup() as tasks:
            for number in range(len(self._row.steps)):
                tasks.create_task(self._live(number))
            for point in range(1, CURVE_POINTS):
                round = point * self._row.rounds // CURVE_POINTS
                await self._sleep_until(round + 0.5)
                curve.append((round, self._loss()))
        num_rounds = asyncio.get_running_loop().time() / self._round_s
        assert not self._row.offline_share or num_rounds < self._row.rounds + FINAL_ROUNDS, "the run has paused"
        loss = self._loss()
        return Result(
            loss=loss,
            bytes_per_peer=self._sent_bytes / len(self._row.steps),
            curve=[*curve, (self._row.rounds, loss)],
            exchanges=dict(self._exchanges),
        )

    def _loss(self) -> float:
        """The loss of the first peer's weights; with stages, of the first peer of each stage."""
        weights: dict[str, Tensor] = {}
        for _, peer in sorted(self._peers.items(), reverse=True):
            if peer.trainer is not None:
                weights |= peer.trainer.flat.views(peer.trainer.result)
        return self._setup.loss(weights)

    async def _live(self, number: int) -> None:
        """Run one peer. It leaves for each of its absences, and then joins again with its checkpoint."""
        for leaves_at, returns_at in self._absences(number):
            session = asyncio.create_task(self._take_part(number))
            await self._sleep_until(leaves_at)
            session.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await session
            await self._sleep_until(returns_at)
        await self._take_part(number)

    def _absences(self, number: int) -> list[tuple[float, float]]:
        """The beginning and the end of each absence, in rounds: one in each half of the run.

        The peers leave at equal intervals, in a random order. If all were offline at once, the run would pause and so
        last longer than the other rows.
        """
        if not self._row.offline_share:
            return []
        num_peers, half = len(self._row.steps), self._row.rounds / 2
        length, absences = self._row.offline_share * half, []
        for first in (0.0, half):
            place = random.Random(f"{self._row.seed}/{first}").sample(range(num_peers), num_peers)[number]
            start = first + 1.0 + (half - length - 2.0) * place / (num_peers - 1)
            absences.append((start, start + length))
        return absences

    async def _take_part(self, number: int) -> None:
        identity, events = identity_of(number), EventLog()
        events.listen(functools.partial(self._count, number))
        folder = None
        if self._row.offline_share:  # only these peers need checkpoints
            folder = self._setup.folder / f"peer-{number}"
            folder.mkdir(exist_ok=True)
        async with MemoryTransport(self._network, identity.peer_id, validator=validate_entry) as transport:
            resources = Resources(
                identity=identity,
                certificate=self._ticket(number).certify(identity.peer_id),
                transport=transport,
                store=self._setup.store_of(number),
                events=events,
                folder=folder,
                unix_time=self._network.now_s,
            )
            compute = self._compute(number)
            options = PeerOptions(threads=1, precision="fp32")
            self._peers[number] = Peer(self._setup.signed, resources, compute=compute, options=options)
            try:
                await self._peers[number].run()
            finally:
                self._sent_bytes += transport.traffic.sent_bytes

    def _compute(self, number: int) -> CheckedCompute:
        return CheckedCompute(self._round_s / self._row.steps[number])

    def _ticket(self, number: int) -> Ticket:
        """The invitation of a peer. All use the trusted link that `llm-node bootstrap` prints."""
        return ticket()

    def _count(self, number: int, event: NodeEvent) -> None:
        if isinstance(event, ExchangeEnded) and event.round < self._row.rounds:  # not the final averaging
            self._exchanges[event.outcome] += 1

    async def _sleep_until(self, round: float) -> None:
        await asyncio.sleep(round * self._round_s - asyncio.get_running_loop().time())
