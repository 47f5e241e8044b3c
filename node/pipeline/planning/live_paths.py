"""What a stage peer expects of the next iterations: how long they take, and which paths its micro-batches use.

Paths need a search only if a stage has replicas. The peer of stage 0 with the lowest id then plans all
paths, and the other peers of stage 0 ask it for theirs. Plans need no signature, because all members of a
pipeline are trusted. Without a plan, micro-batches take greedy paths (node/pipeline/passes/routing.py).
"""

import asyncio
import contextlib
import itertools
from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated

from pydantic import Field

from node.events import EventLog
from node.pipeline.passes.routing import StageMap
from node.pipeline.planning.annealing import improve
from node.pipeline.planning.problem import Costs
from node.pipeline.planning.simulate import Simulator, num_simulations
from node.pipeline.planning.swarm_costs import Routing, choose_routing, measured_flops, swarm_costs
from node.units import format_ranges
from protocol.deadlines import REPLY_S
from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_STAGES, IdTail, MachineRecord, PeerRecord, StageRecord, of_role, tail_of
from protocol.wire.messages import Message, read_message, write_message
from protocol.wire.transport import Stream, Transport

PLAN_PROTOCOL = "/llm-node/plan/1"
PLAN_ITERATIONS = 16
"""Iterations until the next plan."""
MOVES_PER_MICROBATCH = 200
MAX_TASKS = 10_000_000
MAX_STOPS = 4096
"""The paths in one message name at most this many peers. Further micro-batches take greedy paths."""


class PlannedPaths(Message):
    """The paths of the caller's micro-batches; empty if there is no plan."""

    paths: list[Annotated[list[IdTail], Field(max_length=MAX_STAGES)]] = Field(max_length=MAX_STOPS)


class LivePaths:
    """The expectations of one stage peer. `stages` must be kept up to date."""

    def __init__(self, manifest: Manifest, *, stages: StageMap, transport: Transport, events: EventLog) -> None:
        self._manifest = manifest
        self._events = events
        self._stages = stages
        self._transport = transport
        self._peer = self._transport.peer_id
        self.iteration_s = 0.0
        self.num_microbatches = manifest.pipeline.microbatches
        """As many as this peer can start without delaying the others; only at stage 0."""
        self._pattern = manifest.pipeline.patterns[0]
        self._has_reported_skipping = False
        self._estimated_for: object = None
        self._planned_for: object = None
        self._paths: list[list[str]] = []
        self._transport.handle(PLAN_PROTOCOL, self._serve)

    def choose(self, iteration: int, count: int) -> list[list[PeerId]]:
        """The paths of this peer's micro-batches in an iteration."""
        peers = {tail_of(peer): peer for peer in self._stages.peers}
        planned = [[peers.get(tail, PeerId("")) for tail in path] for path in self._paths_from(self._peer)]
        planned += [[]] * count
        first = (iteration + self._stages.holders(0).index(self._peer)) * count
        orders = itertools.islice(itertools.cycle(self._pattern), first % len(self._pattern), None)
        return [
            self._stages.path(self._peer, order=next(orders), seed=first + place, planned=planned[place])
            for place in range(count)
        ]

    async def estimate(self) -> None:
        """Update `iteration_s`, `num_microbatches` and the skipped stages, if the peers or their measurements have changed."""
        records = self._stages.records
        passes = [(record.forward_s, record.backward_s) for record in of_role(StageRecord, records).values()]
        basis = self._stages.peers, passes, [record.links for record in of_role(MachineRecord, records).values()]
        if basis != self._estimated_for and self._stages.is_complete:
            _, routing, peers = await asyncio.to_thread(self._route, records, self._stages.peers)
            self._pattern, plans, self.iteration_s = routing
            self.num_microbatches = sum(peers[path[0]] == self._peer for path in plans[0].paths)
            self._estimated_for = basis
            if self.num_microbatches and self._pattern != self._manifest.pipeline.patterns[0]:
                self._report_skipping()

    def _report_skipping(self) -> None:
        if not self._has_reported_skipping:
            self._has_reported_skipping = True
            skipped = format_ranges("stage", self._manifest.stages[self._manifest.pipeline.fixed_stages :])
            self._events.info(
                "stages_skipped",
                f"Slow machines or connections delay the pipeline, so two of three micro-batches skip {skipped} for now. "
                "The model learns more per hour, but less per token",
            )

    async def update_plan(self, iteration: int) -> None:
        """Make or fetch the newest plan, if this peer needs one."""
        origins = self._stages.holders(0)
        members = self._stages.peers
        number = iteration // PLAN_ITERATIONS
        num_links = sum(len(record.links) for record in of_role(MachineRecord, self._stages.records).values())
        if self._peer not in origins or not self._stages.is_complete or len(members) == self._stages.num_stages:
            self._paths = []
        elif self._peer != origins[0]:
            self._paths = await self._fetch(origins[0])
        elif self._planned_for != (number, members, num_links):
            self._planned_for = number, members, num_links
            self._paths = await asyncio.to_thread(self._search, self._stages.records, members, number)
            self._events.detail("plan", f"Planned the paths of {len(self._paths)} micro-batches", number=number)

    def _route(self, records: Mapping[PeerId, PeerRecord], members: list[PeerId]) -> tuple[Costs, Routing, list[str]]:
        """The costs with the latest speeds, first plans, and the id of each of their peers."""
        manifest = self._manifest
        machines = defaultdict[str, dict[int, StageRecord]](dict)
        for record in map(of_role(StageRecord, records).__getitem__, members):
            machines[tail_of(record.machine)][record.stage] = record
        flops = {machine: measured_flops(own.values(), manifest) for machine, own in machines.items()}
        costs = swarm_costs(of_role(MachineRecord, records).values(), manifest, flops)
        held = [*machines.values()]
        routing = choose_routing(Simulator(costs), held, manifest.pipeline.patterns)
        plan = routing.plans[0]
        return costs, routing, [held[plan.hosts[peer]][stage].peer for peer, stage in plan.stage_of.items()]

    def _search(self, records: Mapping[PeerId, PeerRecord], members: list[PeerId], number: int) -> list[list[str]]:
        costs, routing, peers = self._route(records, members)
        plan = routing.plans[number % len(routing.plans)]
        visited = set[int]().union(*plan.paths)
        if any(map(visited.isdisjoint, plan.partition)):  # a late stage would learn nothing until the next plan
            return []
        max_moves = min(MOVES_PER_MICROBATCH * len(plan.paths), num_simulations(plan, max_tasks=MAX_TASKS))
        plan, _ = improve(costs, plan, seed=number, max_moves=max_moves)
        return [[tail_of(peers[peer]) for peer in path] for path in plan.paths]

    def _paths_from(self, origin: PeerId) -> list[list[str]]:
        return [path for path in self._paths if path[:1] == [tail_of(origin)]][: MAX_STOPS // self._stages.num_stages]

    async def _serve(self, stream: Stream) -> None:
        await write_message(stream, PlannedPaths(paths=self._paths_from(stream.peer)))

    async def _fetch(self, leader: PeerId) -> list[list[str]]:
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with asyncio.timeout(REPLY_S), await self._transport.open(leader, PLAN_PROTOCOL) as stream:
                return (await read_message(stream, PlannedPaths)).paths
        return []
