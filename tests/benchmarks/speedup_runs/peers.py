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

from bootstrap.serve import ServeOptions, serve
from model.training.trainer import StepStats
from node.checkpoints.own_checkpoints import Checkpoints
from node.events import EventLog, NodeEvent
from node.learners.full_model_learner import FullModelLearner
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.rounds.training_state import TrainingState
from node.runtime.home import Home
from node.swarm.swarm_node import LocalResources, SwarmNode
from protocol.deadlines import HEARTBEAT_S, NOTICE_S, PUBLIC_BYTES_PER_S
from protocol.discovery.directory import validate_entry
from protocol.identity import Identity, PeerId
from protocol.run.invitations import Ticket
from protocol.run.manifest import UPLINK_BYTES_PER_S
from protocol.run.sizes import exchange_plan
from protocol.simulated.network import MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.messages import MIN_BYTES_PER_S
from tests.benchmarks.speedup_runs.setup import ROUND_S, Result, Setup
from tests.node.virtual_swarm import StepCompute, VirtualCompute, is_audit, timed_audit, unbound
from tests.protocol.samples import ORGANISER, ticket
from tests.protocol.uplinks import SharedUplinks

P = ParamSpec("P")
T = TypeVar("T")

LATENCY_S = 0.05 * ROUND_S / 60.0
BURST_FRACTION = 1 / 16
"""A stream sends this fraction of a payload before the next stream may send."""
LOSS_CHECK_STEPS = 1 / 48
"""Time of one loss check, as a fraction of a step with the smallest batch size, as with the 300m preset."""
GPU_AUDIT_PAIR_S = 0.055 * ROUND_S / 60.0
CPU_AUDIT_PAIR_S = 25.0 * ROUND_S / 60.0
"""The four forward passes of one pair of an audit with the 300m preset: on an RTX 4090, and with 100 GFLOPS on a CPU."""


def train_peers(setup: Setup) -> Result:
    """Let the peers of a row train until the run ends."""
    return train_swarm(RowSwarm(setup))


def train_swarm(swarm: "RowSwarm") -> Result:
    """Run a swarm in virtual time."""
    # In virtual time, peers would measure the held-out loss after every round. That takes longer than the training.
    # The slowest transfer that peers tolerate is scaled like the links.
    slowest = MIN_BYTES_PER_S * swarm.assumed_bytes_per_s / UPLINK_BYTES_PER_S
    # Only peers that go offline need checkpoints.
    save = Checkpoints.save if swarm._row.offline_fraction else _save_nothing
    with (
        mock.patch.object(Checkpoints, "save", save),
        mock.patch.multiple("node.rounds.evaluation", EVALUATION_FRACTION=0.0, MAX_EVALUATION_FRACTION=0.0),
        mock.patch.object(SwarmNode, "heartbeat_s", 2 * HEARTBEAT_S),  # saves time; still two in ROUND_S
        mock.patch("bootstrap.amendments.amending.NOTICE_S", 2 * NOTICE_S),
        mock.patch("bootstrap.serve.Sampler.poll", mock.AsyncMock()),  # texts for the status page
        mock.patch("protocol.wire.messages.MIN_BYTES_PER_S", slowest),
        mock.patch("protocol.blobs.transfer.MIN_BYTES_PER_S", slowest),
        mock.patch("protocol.blobs.transfer.DONOR_BYTES_PER_S", 4 * slowest),
        mock.patch("protocol.deadlines.PUBLIC_BYTES_PER_S", PUBLIC_BYTES_PER_S * slowest / MIN_BYTES_PER_S),
    ):
        return run_virtual(swarm.train())


async def _save_nothing(*_: object, **__: object) -> bool:
    return True


def identity_of(number: int) -> Identity:
    """The key of a row's peer."""
    return Identity.generate(bytes([number + 1]) * 32)


class CheckedCompute(StepCompute):
    """A step takes `sequence_s` for each of its sequences, and the time of the loss checks since the last one."""

    def __init__(self, sequence_s: float, *, sequence_tokens: int) -> None:
        super().__init__(sequence_s, call_s=0.002)
        self._sequence_tokens = sequence_tokens
        self._owed_s = 0.0

    async def run(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        state = getattr(function, "__self__", None)
        learner = state._learner if isinstance(state, TrainingState) else None
        is_averaging = unbound(function) in (TrainingState.add, TrainingState.apply)
        if not isinstance(learner, FullModelLearner) or not is_averaging:
            return await super().run(function, *args, **kwargs)
        with mock.patch.object(learner.trainer, "loss_with", wraps=learner.trainer.loss_with) as check:
            result = function(*args, **kwargs)
        self._owed_s += check.call_count * LOSS_CHECK_STEPS * learner.manifest.inner.step_sequences * self._step_s
        return result

    async def timed(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        if is_audit(function):
            return await timed_audit(function, *args, pair_s=GPU_AUDIT_PAIR_S)
        owed_s, self._owed_s = self._owed_s, 0.0
        await asyncio.sleep(owed_s)
        result = function(*args, **kwargs)
        seconds = self._step_s  # a pass of a pipeline stage
        if function is next:  # a part of a step; the last one has the time of all
            seconds *= result.tokens / self._sequence_tokens if isinstance(result, StepStats) else 0.0
        await asyncio.sleep(seconds)
        return result, seconds


class BootstrapCompute(VirtualCompute):
    """A server without a GPU."""

    async def timed(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        return await timed_audit(function, *args, pair_s=CPU_AUDIT_PAIR_S)


class RowSwarm:
    """The peers of one row."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._row = row = setup.row
        self._period_s = exchange_plan(setup.manifest).planned_period_s
        self.assumed_bytes_per_s = setup.manifest.sync.uplink_bytes_per_s
        payload_s = exchange_plan(setup.manifest).payload_bytes / (row.uplink_factor * self.assumed_bytes_per_s)
        self._network = SharedUplinks(self._uplink_of, latency_s=LATENCY_S, burst_s=BURST_FRACTION * payload_s)
        self._peers: dict[int, Peer] = {}
        self._exchanges: Counter[str] = Counter()
        self._sent_bytes = 0

    def _uplink_of(self, peer: PeerId) -> float:
        return self._row.uplink_factor * self.assumed_bytes_per_s

    async def train(self) -> Result:
        async with asyncio.TaskGroup() as tasks:
            bootstrap = tasks.create_task(self._serve())
            lives = [tasks.create_task(self._live(number)) for number in range(len(self._row.speeds))]
            await asyncio.wait(lives)
            bootstrap.cancel()
        run = self._peers[0].session.run
        paused_s = asyncio.get_running_loop().time() - run.facts.times.elapsed_s(run.clock.position)
        if self._row.offline_fraction:
            assert paused_s < self._period_s, "the run has paused, so it has had more time than the other rows"
        loss = self._setup.loss(self.weights())
        run_s = run.facts.times.elapsed_s(run.facts.total_rounds)
        return Result(
            loss=loss,
            tokens=sum(peer.session.progress.tokens for peer in self._peers.values()),
            bytes_per_peer=self._sent_bytes / len(self._row.speeds),
            exchanges=dict(self._exchanges),
            pace=run.facts.total_rounds * ROUND_S / run_s,
            periods=run_s / self._period_s,
        )

    def weights(self) -> dict[str, Tensor]:
        """The first peer's weights; with stages, those of the first peer of each stage."""
        weights: dict[str, Tensor] = {}
        for _, peer in sorted(self._peers.items(), reverse=True):
            if peer.learner is not None:
                weights |= peer.learner.flat.views(peer.learner.state.result)
        return weights

    async def _serve(self) -> None:
        """Run the bootstrap node, if the row needs one."""
        if not self._row.finds_pace:
            return
        home = Home.at(self._setup.folder / "bootstrap")
        async with MemoryTransport(self._network, ORGANISER.peer_id, validator=validate_entry) as transport:
            resources = LocalResources(
                identity=ORGANISER,
                transport=transport,
                store=self._setup.store_of(len(self._row.speeds)),
                events=EventLog(),
                folder=home.run(self._setup.manifest.run_id),
                clock=self._network.new_clock(),
            )
            compute = BootstrapCompute(seconds_per_call=0.002)
            await serve(home, self._setup.signed, resources, compute=compute, options=ServeOptions())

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
        """The beginning and the end of each absence, in periods: one in each half of the run.

        The peers leave at equal intervals, in a random order. If all were offline at once, the run would pause and so
        last longer than the other rows.
        """
        if not self._row.offline_fraction:
            return []
        num_peers, half = len(self._row.speeds), self._row.periods / 2
        length, absences = self._row.offline_fraction * half, []
        for first in (0.0, half):
            place = random.Random(f"{self._row.seed}/{first}").sample(range(num_peers), num_peers)[number]
            start = first + 1.0 + (half - length - 2.0) * place / (num_peers - 1)
            absences.append((start, start + length))
        return absences

    async def _take_part(self, number: int) -> None:
        identity, events = identity_of(number), EventLog()
        events.listen(functools.partial(self._count, number))
        folder = self._setup.folder / f"peer-{number}"
        folder.mkdir(exist_ok=True)
        async with MemoryTransport(self._network, identity.peer_id, validator=validate_entry) as transport:
            resources = LocalResources(
                identity=identity,
                certificate=self._ticket(number).certify(identity.peer_id),
                transport=transport,
                store=self._setup.store_of(number),
                events=events,
                folder=folder,
                clock=self._network.new_clock(),
            )
            compute = self._compute(number)
            options = PeerOptions(threads=1, precision="fp32")
            self._peers[number] = Peer(self._setup.signed, resources, compute=compute, options=options)
            try:
                await self._peers[number].run()
            finally:
                self._sent_bytes += transport.traffic.sent_bytes

    def _compute(self, number: int) -> CheckedCompute:
        sequence_tokens = self._setup.manifest.inner.sequence_tokens
        return CheckedCompute(self._period_s / self._row.speeds[number], sequence_tokens=sequence_tokens)

    def _ticket(self, number: int) -> Ticket:
        """The invitation of a peer. All use the trusted link that `llm-node bootstrap` prints."""
        return ticket()

    def _count(self, number: int, event: NodeEvent) -> None:
        if (
            event.name == "exchange" and event.fields["round"] < self._peers[number].session.run.facts.total_rounds
        ):  # not the final averaging
            self._exchanges[event.fields["outcome"]] += 1

    async def _sleep_until(self, period: float) -> None:
        await asyncio.sleep(period * self._period_s - asyncio.get_running_loop().time())
