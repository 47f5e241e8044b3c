"""Peers on a simulated network in virtual time: complete ones in `VirtualSwarm`, and nodes without a trainer, whose records
are made by the tests."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from unittest import mock

import torch

from bootstrap.checkpoints.auditing import _AuditWeightSource
from bootstrap.controls import Controls
from bootstrap.serve import ServeOptions, serve
from node.audits.proof import AuditModel
from node.computing.compute import Compute
from node.events import EventLog
from node.learners.full_model_learner import FullModelLearner
from node.limits.monitor import LimitsMonitor
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from node.peer.peer import Participant
from node.peer.summary import Summary
from node.pipeline.machine import new_peer
from node.pipeline.memory import StageEstimate, StageRecipes
from node.pipeline.passes.stage_trainer import StageTrainer
from node.storage.home import Home, keep_manifest
from node.swarm.session import Session
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import serve_blobs
from protocol.discovery.directory import validate_entry
from protocol.helpers.steady_clock import SteadyClock
from protocol.identity import Identity, PeerId
from protocol.run.invitations import Ticket
from protocol.run.records import SnapshotRef, StageMemory, TrainerRecord
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.events import Recorded, recording
from tests.node.limits.fakes import FakeSensors
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, certificate, identity, record, ticket
from tests.waiting import eventually

_REAL_MEASURE_FORWARD = StageTrainer.measure_forward
"""A test that patches this method keeps its own results."""


class VirtualCompute(Compute):
    """Runs functions directly. Each call takes `seconds_per_call` of the event loop's virtual time."""

    def __init__(self, *, seconds_per_call: float) -> None:
        self._seconds = seconds_per_call

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        result = function(*args, **kwargs)
        await asyncio.sleep(self._seconds)
        return result


def unbound(function: Callable[..., object]) -> object:
    """The function of a bound method. Fakes compare it with `Class.method`, so that a renamed method is an error."""
    return getattr(function, "__func__", function)


def is_audit(function: Callable[..., object]) -> bool:
    """Whether a function for `Compute.timed` is a part of an audit."""
    loading = (FullModelLearner.audit_model, _AuditWeightSource.audit_model)
    return unbound(function) in (*loading, AuditModel.read_shift, AuditModel.loss_drops)


async def timed_audit[T](function: Callable[..., T], *args: object, pair_s: float) -> tuple[T, float]:
    """Each part takes as long as a pair of sequences."""
    result = function(*args)
    await asyncio.sleep(pair_s)
    return result, pair_s


@dataclass(frozen=True)
class Room:
    """Which stages a machine can hold. Each needs 1 GiB."""

    num_stages: int = 1
    only: int | None = None
    """No other stage than this one fits."""

    def memory(self, stages: range) -> StageMemory:
        """What the machine offers to a run with these stages."""
        sizes = [1 if self.only in (None, stage) else self.num_stages + 1 for stage in stages]
        return StageMemory(
            stage_bytes=[size << 30 for size in sizes], room_bytes=self.num_stages << 30, overhead_bytes=0
        )


class StepCompute(VirtualCompute):
    """A training step takes `step_s` of virtual time, any other call `call_s`. `room` replaces the estimate of memory."""

    def __init__(self, step_s: float, call_s: float, *, room: Room | None = None) -> None:
        super().__init__(seconds_per_call=call_s)
        self._step_s = step_s
        self._room = room

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        if unbound(function) is StageRecipes.measure_flops:  # about what the passes of a tiny stage will show
            return cast(T, 1e6 / self._step_s)
        is_chooser = bool(args) and isinstance(args[0], PeerOptions)  # `StageRecipes` comes inside a lambda
        if is_chooser and unbound(function) is not choose_recipe and (room := self._room):
            with mock.patch.object(StageEstimate, "stage_memory", lambda own, _: room.memory(own.manifest.stages)):
                return function(*args, **kwargs)
        result = await super().run(function, *args, **kwargs)
        is_speed = unbound(function) is _REAL_MEASURE_FORWARD
        return cast(T, self._step_s) if is_speed else result  # the real time depends on the machine

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        if is_audit(function):
            return await timed_audit(function, *args, pair_s=self._seconds / 10)
        result = function(*args, **kwargs)
        await asyncio.sleep(self._step_s)
        return result, self._step_s


class VirtualSwarm:
    """Complete peers. Each has a name and a folder.

    Args:
        run: the signed manifest, and a store with the run's blobs.
        folder: where the folders of the peers are created.
    """

    def __init__(self, run: Run, folder: Path) -> None:
        self.signed, self._blobs = run
        self._folder = folder
        self.network = MemoryNetwork(link=LinkSpec(latency_s=0.01, bytes_per_s=1e7))
        self.peers: dict[str, Participant] = {}
        self.recorded: dict[str, Recorded] = {}
        self.summaries: dict[str, Summary] = {}
        self.with_limits: set[str] = set()
        """The peers that follow the limits in their folders."""
        self.rooms: dict[str, Room] = {}
        """In a run with stages, all other machines have room for the whole of a tiny model."""
        self.sensors = FakeSensors()
        self.clock_errors_s: dict[str, float] = {}
        """How far the system clocks of some nodes are ahead. A change is a jump."""
        self.stood_still_s: dict[str, float] = {}
        """For how long both the system clock and the monotonic clock of some nodes have stood still."""

    def assign_stages(self, **stages: int) -> None:
        """Give each of these machines room for only this stage."""
        self.rooms |= {name: Room(only=stage) for name, stage in stages.items()}

    def train(self, *names: str, **options: Any) -> None:
        """Run these peers together until all have left."""

        async def story() -> None:
            async with asyncio.TaskGroup() as tasks:
                self.start(tasks, *names, **options)

        run_virtual(story())

    def start(self, tasks: asyncio.TaskGroup, *names: str, **options: Any) -> None:
        """Run these peers until they leave."""
        for name in names:
            tasks.create_task(self.live(name, **options))

    def stop(self, *names: str) -> None:
        """Let these peers leave; without names, all."""
        for name in names or self.peers:
            self.peers[name].stop()

    def stop_without_hand_over(self, *names: str) -> None:
        """Like `stop`, with a second Ctrl-C."""
        self.stop(*names)
        for name in names or self.peers:
            self.peers[name].hand_over.skip()

    async def live(
        self, name: str, *, step_s: float = 1.0, call_s: float = 0.05, invited: Ticket | None = None, **options: Any
    ) -> Summary:
        """Run a peer until it leaves.

        Args:
            step_s, call_s: see StepCompute.
            invited: the peer's invitation; by default a trusted one that all peers share.
            options: those of PeerOptions.
        """
        folder = self.folder(name)
        events = EventLog()
        events.listen(self.recorded.setdefault(name, Recorded()).append)
        events.write_to(folder / "events.jsonl")
        own = Identity.generate(name.encode().ljust(32, b"."))
        monitor = LimitsMonitor(Home.at(folder), events, sensors=self.sensors) if name in self.with_limits else None
        clock = self._clock(name)
        async with (
            MemoryTransport(self.network, own.peer_id, validator=validate_entry, clock=clock) as transport,
            monitor.running() if monitor else contextlib.nullcontext(),
        ):
            if monitor is not None:
                monitor.watch(transport.traffic)
            resources = LocalResources(
                identity=own,
                certificate=(invited or ticket()).certify(own.peer_id),
                transport=transport,
                store=self.store(name),
                events=events,
                folder=folder,
                clock=clock,
            )
            self.peers[name] = peer = new_peer(
                self.signed,
                resources,
                compute=StepCompute(step_s, call_s, room=self.rooms.get(name)),
                options=PeerOptions(name=name, threads=1, **{"precision": "fp32", **options}),
                monitor=monitor,
            )
            self.summaries[name] = await peer.run()
            return self.summaries[name]

    @contextlib.asynccontextmanager
    async def organiser(self, **options: Any) -> AsyncIterator[Home]:
        """Run the bootstrap node inside the block, with these `ServeOptions`. Yields its home."""
        home = Home.at(self.folder("organiser"))
        folder = home.run(self.signed.manifest.run_id)
        keep_manifest(folder, self.signed)
        events, self.recorded["organiser"] = recording()
        clock = self._clock("organiser")
        async with MemoryTransport(self.network, ORGANISER.peer_id, validator=validate_entry, clock=clock) as transport:
            resources = LocalResources(
                identity=ORGANISER,
                transport=transport,
                store=self.store("organiser"),
                events=events,
                folder=folder,
                clock=clock,
            )
            serving = asyncio.create_task(
                serve(
                    home,
                    self.signed,
                    resources,
                    compute=VirtualCompute(seconds_per_call=0.05),
                    options=ServeOptions(name="organiser", **options),
                )
            )
            yield home
            serving.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await serving

    def _clock(self, name: str) -> SteadyClock:
        def monotonic() -> float:
            return self.network.now_s() - self.stood_still_s.get(name, 0.0)

        return SteadyClock(system=lambda: monotonic() + self.clock_errors_s.get(name, 0.0), monotonic=monotonic)

    def controls(self) -> Controls:
        """The organiser's commands."""
        return Controls(
            Home.at(self.folder("organiser")), self.signed.manifest, ORGANISER, unix_time=self.network.now_s
        )

    def store(self, name: str) -> BlobStore:
        """A peer's own copy of the run's blobs."""
        folder = self.folder(name)
        path = (Home.at(folder).run(self.signed.manifest.run_id) if name == "organiser" else folder) / "blobs"
        if not path.exists():
            shutil.copytree(self._blobs.root, path)
        return BlobStore(path)

    def folder(self, name: str) -> Path:
        """The folder of a peer."""
        path = self._folder / name
        path.mkdir(exist_ok=True)
        return path

    async def until(self, name: str, event: str, **fields: Any) -> None:
        """Wait until a peer has emitted an event with these values among its fields."""
        await eventually(
            lambda: any(fields.items() <= reported.items() for reported in self.events(name, event)), poll_s=0.1
        )

    def events(self, name: str, event: str) -> list[dict[str, Any]]:
        """The fields of all events of one kind that a peer emitted."""
        return self.recorded.get(name, Recorded()).fields(event)

    def weights(self, name: str) -> torch.Tensor:
        """A copy of a peer's weights, fp32 [P]. For a machine, they are those of its first stage."""
        learner = self.peers[name].shown.learner
        assert learner is not None
        return learner.state.replica.base.clone()


# ---- nodes without a trainer


@dataclass(frozen=True, kw_only=True)
class Node:
    """The network connection and the blob store of a peer. Other nodes can download its blobs."""

    identity: Identity
    transport: MemoryTransport
    store: BlobStore
    folder: Path

    @property
    def peer(self) -> PeerId:
        return self.identity.peer_id


@contextlib.asynccontextmanager
async def neighbourhood(folder: Path, num_nodes: int, *, with_organiser: bool = False) -> AsyncIterator[list[Node]]:
    """Nodes on one network. Most tests test the first and use the others as its peers.

    Args:
        with_organiser: whether the last node has the organiser's key.
    """
    network = MemoryNetwork(link=LinkSpec(latency_s=0.01, bytes_per_s=1e8))
    async with contextlib.AsyncExitStack() as stack:
        nodes = []
        for number in range(num_nodes):
            own = ORGANISER if with_organiser and number == num_nodes - 1 else identity(number)
            transport = MemoryTransport(network, own.peer_id, validator=validate_entry)
            await stack.enter_async_context(transport)
            store = BlobStore(folder / f"blobs-{number}")
            serve_blobs(transport, store)
            (run_folder := folder / f"run-{number}").mkdir(parents=True, exist_ok=True)
            nodes.append(Node(identity=own, transport=transport, store=store, folder=run_folder))
        yield nodes


def session_of(signed: SignedManifest, node: Node, events: EventLog, *, folder: Path | None = None) -> Session:
    """A session on this node, for testing single parts of a peer. Its heartbeat is not started."""
    resources = LocalResources(
        identity=node.identity,
        certificate=certificate(node.peer),
        transport=node.transport,
        store=node.store,
        events=events,
        folder=folder or node.folder,
        clock=node.transport.network.new_clock(),
    )
    session = Session.create(signed, resources, compute=VirtualCompute(seconds_per_call=0.1))
    session.announcement.state = "training"
    return session


def reference(round: int, data: bytes, *holders: Node) -> SnapshotRef:
    """Store a snapshot at these nodes, and return its reference."""
    (root,) = {holder.store.put(data) for holder in holders}
    return SnapshotRef(round=round, root=root)


def learners(offers: dict[int, list[SnapshotRef]], *, round: int = 8) -> dict[PeerId, TrainerRecord]:
    """Records of training peers. `offers` holds the snapshots that each lists, by the number of its identity."""
    return {
        identity(number).peer_id: record(identity(number), round=round, snapshots=refs)
        for number, refs in offers.items()
    }
