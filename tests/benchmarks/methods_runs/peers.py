"""Trains a row with real peers. Only time and the network are simulated."""

import asyncio
import contextlib
import functools
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast
from unittest import mock

import torch
from torch import Tensor

from averaging.standby import MIN_GAIN
from bootstrap.serve import ServeOptions, serve
from model.training.trainer import StepStats
from node.checkpoints.own_checkpoints import Checkpoints
from node.events import EventLog, NodeEvent
from node.learners.full_model_learner import FullModelLearner
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.rounds.training_state import TrainingState
from node.storage.home import Home
from node.swarm.swarm_node import LocalResources
from protocol.deadlines import PUBLIC_BYTES_PER_S
from protocol.discovery.directory import validate_entry
from protocol.identity import Identity, PeerId
from protocol.run.invitations import Ticket
from protocol.run.manifest import UPLINK_BYTES_PER_S
from protocol.run.sizes import exchange_plan
from protocol.simulated.network import MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.messages import MIN_BYTES_PER_S
from tests.benchmarks.methods_runs.setup import ROUND_S, Setup
from tests.benchmarks.results import Figures
from tests.node.virtual_swarm import StepCompute, VirtualCompute, is_audit, timed_audit, unbound
from tests.protocol.samples import ORGANISER, ticket
from tests.protocol.uplinks import SharedUplinks

MAX_EXTRA_PERIODS = 200
"""A run that exceeds its planned length by this much is stuck."""
LATENCY_S = 0.05
"""The latency of each link. With a scale model, it shrinks like the planned round."""
BURST_FRACTION = 1 / 16
"""A stream sends this fraction of a payload before the next stream may send."""
LOSS_CHECK_STEPS = 1 / 48
"""Time of one loss check, as a fraction of a step with the smallest batch size, as with the 300m preset."""
MAIN_LOSS_CHECK_STEPS = 1 / 3
"""Time of one loss check, as a fraction of a step, with the 1m preset."""
GPU_AUDIT_PAIR_S = 0.055 * ROUND_S / 60.0
CPU_AUDIT_PAIR_S = 25.0 * ROUND_S / 60.0
"""The four forward passes of one pair of an audit with the 300m preset: on an RTX 4090, and with 100 GFLOPS on a CPU."""
_ON_GPU: dict[str, Any] = {"precision": "bf16", "compiles": True, "micro_batch_size": 64}
"""All peers share the memory of one GPU."""


def train_swarm(swarm: RowSwarm) -> Figures:
    """Run a swarm in virtual time."""
    # In virtual time, peers would measure the held-out loss after every round. That takes longer than the training.
    # The slowest transfer that peers tolerate is scaled like the links.
    slowest = MIN_BYTES_PER_S * swarm.assumed_bytes_per_s / UPLINK_BYTES_PER_S
    # Only peers that go offline or stand by need checkpoints.
    has_absences = swarm._row.offline_fraction or (swarm._row.may_stand_by and len({*swarm._row.speeds}) > 1)
    save = Checkpoints.save if has_absences else _save_nothing
    with (
        mock.patch.object(Checkpoints, "save", save),
        mock.patch("averaging.standby.MIN_GAIN", MIN_GAIN if swarm._row.may_stand_by else math.inf),
        mock.patch.multiple("node.rounds.evaluation", EVALUATION_FRACTION=0.0, MAX_EVALUATION_FRACTION=0.0),
        mock.patch("bootstrap.serve.Sampler.poll", mock.AsyncMock()),  # texts for the status page
        mock.patch("protocol.wire.messages.MIN_BYTES_PER_S", slowest),
        mock.patch("protocol.blobs.donors.DONOR_BYTES_PER_S", 4 * slowest),
        mock.patch("protocol.deadlines.PUBLIC_BYTES_PER_S", PUBLIC_BYTES_PER_S * slowest / MIN_BYTES_PER_S),
    ):
        return run_virtual(swarm.train())


async def _save_nothing(*_: object, **__: object) -> bool:
    return True


def identity_of(number: int) -> Identity:
    """The key of a row's peer."""
    return Identity.generate(bytes([number + 1]) * 32)


class CheckedCompute(StepCompute):
    """A step takes the time of its tokens, and that of the loss checks since the last one."""

    def __init__(self, setup: Setup, number: int) -> None:
        inner = setup.manifest.inner
        token_s = exchange_plan(setup.manifest).planned_period_s / setup.row.speeds[number]
        super().__init__(inner.sequence_tokens * token_s, call_s=0.002)
        self._sequence_tokens = inner.sequence_tokens
        check_steps = LOSS_CHECK_STEPS if setup.row.is_scale_model else MAIN_LOSS_CHECK_STEPS
        self._check_s = check_steps * inner.step_sequences * self._step_s
        self._owed_s = 0.0

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        state = getattr(function, "__self__", None)
        learner = state._learner if isinstance(state, TrainingState) else None
        is_averaging = unbound(function) in (TrainingState.add, TrainingState.apply)
        if not isinstance(learner, FullModelLearner) or not is_averaging:
            return await super().run(function, *args, **kwargs)
        with mock.patch.object(learner.trainer, "loss_with", wraps=learner.trainer.loss_with) as check:
            result = function(*args, **kwargs)
        self._owed_s += check.call_count * self._check_s
        return result

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        if is_audit(function):
            return await timed_audit(function, *args, pair_s=GPU_AUDIT_PAIR_S)
        owed_s, self._owed_s = self._owed_s, 0.0
        await asyncio.sleep(owed_s)
        result = function(*args, **kwargs)
        if not isinstance(result, StepStats):  # the last part of a step has the time of all
            await asyncio.sleep(0.0)
            return result, 0.0
        await asyncio.sleep(seconds := self._step_s * result.tokens / self._sequence_tokens)
        return cast(T, replace(result, device_s=0.0)), seconds


class BootstrapCompute(VirtualCompute):
    """A server without a GPU."""

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        return await timed_audit(function, *args, pair_s=CPU_AUDIT_PAIR_S)


class RowSwarm:
    """The peers of one row. Its loss curve gets about `num_points` points."""

    def __init__(self, setup: Setup, *, num_points: int = 1) -> None:
        self._setup = setup
        self._row = row = setup.row
        self._period_s = exchange_plan(setup.manifest).planned_period_s
        self.assumed_bytes_per_s = setup.manifest.sync.uplink_bytes_per_s
        payload_s = exchange_plan(setup.manifest).payload_bytes / self.assumed_bytes_per_s
        latency_s = LATENCY_S / 60.0 * setup.manifest.sync.planned_round_s
        self._network = SharedUplinks(self._uplink_of, latency_s=latency_s, burst_s=BURST_FRACTION * payload_s)
        self._peers: dict[int, Peer] = {}
        self._exchanges: Counter[str] = Counter()
        self._sent_bytes = 0
        self._num_pauses = 0
        self._tokens = 0
        self._step_times_s: list[float] = []
        self._online: set[int] = set()
        planned_tokens = row.tokens or row.periods * sum(row.speeds) * (1.0 - row.offline_fraction)
        self._limit_s = (planned_tokens / sum(row.speeds) + MAX_EXTRA_PERIODS) * self._period_s
        self._due_tokens = [planned_tokens * point / num_points for point in range(1, num_points)]
        self._curve: list[tuple[int, float]] = []

    def _uplink_of(self, peer: PeerId) -> float:
        return self.assumed_bytes_per_s

    async def train(self) -> Figures:
        async with asyncio.timeout(self._limit_s), asyncio.TaskGroup() as tasks:
            bootstrap = tasks.create_task(self._serve())
            lives = [tasks.create_task(self._live(number)) for number in range(len(self._row.speeds))]
            await asyncio.wait(lives)
            bootstrap.cancel()
        learner = self._peers[0].learner
        assert learner is not None
        weights = learner.flat.views(learner.state.result)
        loss = self._setup.loss(weights)
        num_peers = len(self._row.speeds)
        seconds = self._step_times_s[-1] - self._step_times_s[0]
        num_rounds = self._peers[0].session.run.facts.total_rounds
        return {
            "loss": loss,
            "curve": [*self._curve, (self._tokens, loss)],
            "peers": num_peers,
            "tokens": self._tokens,
            "parameters": self._setup.manifest.num_trained,
            "mb_per_peer": round(self._sent_bytes / num_peers / 1e6, 1),
            "seconds": round(seconds, 1),
            "periods": round(seconds / self._period_s, 1),
            "steps": round(len(self._step_times_s) / num_peers),
            "rounds": num_rounds,
            "averages": round(num_rounds / exchange_plan(self._setup.manifest).num_slices, 1),
            "exchanges": dict(self._exchanges),
            "pauses": self._num_pauses,
            "measure": self._setup.measure,
        } | ({"losses": self._setup.losses_by_kind(weights)} if self._row.local_data else {})

    def _mean_weights(self) -> dict[str, Tensor]:
        """The loss of a single peer would depend on the time since its last exchange."""
        flats = [learner.flat for number in self._online if (learner := self._peers[number].learner)]
        return flats[0].views(torch.stack([flat.theta for flat in flats]).mean(0))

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
            await serve(home, self._setup.signed, resources, compute=compute, options=ServeOptions(shares_secrets=True))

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
            place = random.Random(first).sample(range(num_peers), num_peers)[number]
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
            local = self._setup.kinds[self._row.local_data[number]] / "train" if self._row.local_data else None
            options = PeerOptions(threads=1, precision="fp32", local_data=local)
            if self._row.device != "cpu":
                options = replace(options, device=self._row.device, **_ON_GPU)
            self._peers[number] = Peer(self._setup.signed, resources, compute=compute, options=options)
            try:
                await self._peers[number].run()
            finally:
                self._online.discard(number)
                self._sent_bytes += transport.traffic.sent_bytes

    def _compute(self, number: int) -> CheckedCompute:
        return CheckedCompute(self._setup, number)

    def _ticket(self, number: int) -> Ticket:
        """The invitation of a peer. All use the trusted link that `llm-node bootstrap` prints."""
        return ticket()

    def _count(self, number: int, event: NodeEvent) -> None:
        if event.name == "step":
            self._online.add(number)
            self._tokens += event.fields["tokens"]
            self._step_times_s.append(asyncio.get_running_loop().time())
            if self._due_tokens and self._tokens >= self._due_tokens[0]:
                del self._due_tokens[0]
                self._curve.append((self._tokens, self._setup.loss(self._mean_weights())))
        elif event.name == "paused":
            self._online.discard(number)
            self._num_pauses += 1
        elif event.name == "exchange":
            is_final = 0 < self._peers[number].session.run.facts.total_rounds <= event.fields["round"]
            if not is_final:
                self._count_exchange(number, event)

    def _count_exchange(self, number: int, event: NodeEvent) -> None:
        self._exchanges[event.fields["outcome"]] += 1

    async def _sleep_until(self, period: float) -> None:
        await asyncio.sleep(period * self._period_s - asyncio.get_running_loop().time())
