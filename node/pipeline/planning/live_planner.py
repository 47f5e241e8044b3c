"""Planning in a live swarm, without a coordinator.

Every PLAN_ITERATIONS iterations a new plan is due. A hash draws three planners for it. The first makes the plan; if it
does not, the second and the third try later. The planner builds the planning problem from the peers' signed records,
signs the plan, and publishes its number in its own record. The other peers fetch the plan from any peer that has it.

A peer follows a plan only if one of the three planners signed it, it is valid, and it is not much slower than a plan
that the peer itself makes with `construct`. If there is no plan, or a stage of a planned path has no peer left,
microbatches take greedy paths (node/pipeline/routing.py).
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import median, median_low
from typing import Annotated

import numpy as np
from pydantic import Field

from node.events.log import EventLog
from node.pipeline.messages import MAX_PATH
from node.pipeline.planning.planner import construct, make_plan
from node.pipeline.planning.problem import MAX_STAGES, Case, Plan, is_order
from node.pipeline.planning.simulate import Numbers, expected_s
from node.pipeline.routing import stage_peers, tail_of
from node.swarm.session import Session
from protocol.directory import PeerRecord
from protocol.errors import LlmNodeError, ProtocolError, UserError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, RunId, verify
from protocol.manifest import Manifest, PipelineSpec
from protocol.transport import Stream, Transport
from protocol.wire import (
    MAX_MESSAGE_BYTES,
    Hash,
    Message,
    PeerIdText,
    decode_message,
    encode_message,
    read_frame,
    write_frame,
)

PLAN_PROTOCOL = "/llm-node/plan/1"
PLAN_ITERATIONS = 16
"""Iterations until the next plan. Paths differ between plans, so that over time every replica receives microbatches of
all origins and with all patterns of skipped stages."""
MAX_MEMBERS = MAX_MICROBATCHES = 512
MAX_PLAN_BYTES = MAX_MESSAGE_BYTES
NUM_PLANNERS = 3
TOLERANCE = 1.1
"""A plan may take this many times as long as one from `construct`, since peers read records at different times."""
NUM_ASKED, FETCH_TIMEOUT_S = 3, 10.0
MIN_ITERATIONS = 3
"""Measured iterations that are needed before their times influence the next plan."""

Records = Mapping[PeerId, PeerRecord]

# ---- the problem of a live swarm

USUAL_LATENCY_S = 0.05
MIN_PASS_S, MIN_BYTES_PER_S = 1e-6, 1.0
"""Lower limits for the values in records, which may be false."""
BACKWARD_MULTIPLIER = 3.0
"""A backward pass runs the forward pass again."""
SPREAD = 0.25
"""See `Case.spread`; measured between real processes."""
MAX_LATENCY_RATIO = 4.0
"""`closing_s` counts no latency above this many times the median. Otherwise one false record could make all
plans seem equally slow, and `is_slow` would accept any plan."""
MAX_UPLINK_RATIO = 4.0
"""An uplink counts as at most this many times as fast as in the second fastest report about it."""
MAX_VISITS_RATIO = 3.0
"""A plan visits no peer more often than about this many times the mean of its stage."""


def live_case(records: Records, *, spec: PipelineSpec, payload_bytes: float) -> tuple[Case, list[PeerId]] | None:
    """Build the planning problem, and list the peer of each node. Values that no record has are medians of the others.

    Args:
        records: the records of all peers, including this one.
        payload_bytes: size of a microbatch's activations.

    Returns:
        None while a stage has no peer, or while there are too many peers or microbatches for a plan.
    """
    members = sorted(p for p, r in records.items() if r.state == "training" and r.stage in range(spec.stages))
    rows = [records[peer] for peer in members]
    partition = [[node for node, row in enumerate(rows) if row.stage == stage] for stage in range(spec.stages)]
    total = spec.microbatches * len(partition[0])
    if not all(partition) or len(members) > MAX_MEMBERS or total > MAX_MICROBATCHES:
        return None
    latency_s, line_s = _links(rows, members, payload_bytes)
    share = total * (spec.path_length - 1) / max(spec.stages - 1, 1)
    visits = [min(total, math.ceil(MAX_VISITS_RATIO * share / len(nodes)) + 1) for nodes in partition]
    visits[0] = spec.microbatches
    forward_s = np.maximum(_filled(np.array([row.forward_s for row in rows]), 1.0), MIN_PASS_S)
    # A slow peer of stage 0 starts fewer microbatches, so it needs no longer than the others.
    forward_s[partition[0]] = np.minimum(forward_s[partition[0]], median_low(forward_s[partition[0]]))
    case = {
        "name": "swarm",
        "num_nodes": len(members),
        "stage_sizes": [len(nodes) for nodes in partition],
        "path_length": spec.path_length,
        "slots_per_node": spec.slots,
        "microbatches_per_node": spec.microbatches,
        "max_visits": [visits[row.stage or 0] for row in rows],
        "forward_s": forward_s.tolist(),
        "backward_multiplier": _ratio([(row.backward_s, row.forward_s) for row in rows], BACKWARD_MULTIPLIER),
        "loss_multiplier": _ratio([(row.loss_s, row.forward_s) for row in rows if row.stage == 0], 1.0),
        "link_s": (latency_s + line_s).tolist(),
        "uplink_s": [_fastest(line_s[node]) for node in range(len(members))],
        "downlink_s": [min(column[column > 0.0], default=0.0) for column in line_s.T],
        "closing_s": closing_s(latency_s),
        "spread": SPREAD,
        "partition": partition,
    }
    return Case.model_validate(case), members


def closing_s(latency_s: Numbers) -> float:
    """Seconds that the end of an iteration takes with these one-way latencies. A peer of stage 0 waits for the
    confirmation of its last backward pass, and then tells all peers that it has finished."""
    known = latency_s[~np.eye(len(latency_s), dtype=bool)]
    usual_s = float(np.median(known)) if known.size else 0.0
    return 2.0 * usual_s + min(float(known.max(initial=0.0)), MAX_LATENCY_RATIO * usual_s)


def _links(rows: Sequence[PeerRecord], members: Sequence[PeerId], payload_bytes: float) -> tuple[Numbers, Numbers]:
    """For a payload from peer [row] to peer [column]: latency, and seconds for which it occupies the line."""
    number = {tail_of(peer): index for index, peer in enumerate(members)}
    latency_s, line_s = np.zeros((2, len(rows), len(rows)))
    for receiver, row in enumerate(rows):
        for note in row.links:
            sender = number.get(note.peer, receiver)  # links of other peers go to the diagonal, which is not read
            latency_s[sender, receiver] = note.latency_s
            if note.bytes_per_s > 0.0:
                line_s[sender, receiver] = payload_bytes / max(note.bytes_per_s, MIN_BYTES_PER_S)
    away = ~np.eye(len(rows), dtype=bool)
    one_way = np.where(latency_s > 0.0, latency_s, np.inf)
    one_way = np.minimum(one_way, one_way.T)
    latency_s = _filled(np.where(np.isfinite(one_way) & away, one_way, 0.0), USUAL_LATENCY_S) * away
    up_s = _filled(np.array([_fastest(row) for row in line_s * away]), 0.0)
    down_s = _filled(np.array([min(column[column > 0.0], default=0.0) for column in (line_s * away).T]), 0.0)
    return latency_s, np.where(line_s > 0.0, line_s, np.maximum.outer(up_s, down_s)) * away


def _fastest(line_s: Numbers) -> float:
    """A payload's shortest time on an uplink, as the receivers report it. The shortest report may be false, so the result
    is at least the second shortest divided by MAX_UPLINK_RATIO."""
    known = np.sort(line_s[line_s > 0.0])
    return max(float(known[0]), float(known[1]) / MAX_UPLINK_RATIO) if len(known) > 1 else float(known.sum())


def _filled(values: Numbers, otherwise: float) -> Numbers:
    """Replace zeros by the median of the other values, or by `otherwise` if there are none."""
    known = values[values > 0.0]
    return np.where(values > 0.0, values, np.median(known) if known.size else otherwise)


def _ratio(pairs: Sequence[tuple[float, float]], otherwise: float) -> float:
    ratio = median([a / b for a, b in pairs if a > 0.0 and b > 0.0] or [otherwise])
    return min(max(ratio, 0.01), 100.0)


# ---- the format of plans

Place = Annotated[int, Field(ge=0, lt=MAX_MEMBERS)]
"""The index of a peer in `PlanDocument.members`."""


class PlanDocument(Message):
    """One plan of a live swarm. On the wire it follows its planner's signature, so that any peer can pass it on."""

    run: Hash
    number: Annotated[int, Field(ge=1, le=10**9)]
    """Number of the plan; see `plan_number`."""
    planner: PeerIdText
    members: Annotated[list[PeerIdText], Field(min_length=1, max_length=MAX_MEMBERS)]
    """The stage peers, sorted."""
    stages: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_STAGES)]], Field(min_length=1, max_length=MAX_MEMBERS)]
    """The stage that each member holds."""
    paths: Annotated[
        list[Annotated[list[Place], Field(min_length=1, max_length=MAX_PATH)]],
        Field(min_length=1, max_length=MAX_MICROBATCHES),
    ]
    """The path of each microbatch, as indices into `members`, in the order in which the microbatches start."""
    iteration_s: Annotated[float, Field(ge=0.0, le=1e9)]
    """Seconds per iteration that the planner expects."""

    def sign(self, identity: Identity) -> bytes:
        """The signature and the encoded plan, as `read` takes them."""
        return identity.sign("plan", encode_message(self)) + encode_message(self)

    @classmethod
    def read(cls, data: bytes, *, run: RunId, spec: PipelineSpec) -> PlanDocument:
        """Decode and check a plan, which may come from any peer.

        Raises:
            ProtocolError: the plan is malformed, of another run, against the rules, or not signed by its planner.
        """
        signature, body = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        document = decode_message(body, cls)
        if document.run != run:
            raise ProtocolError("plan of another run")
        if not verify(PeerId(document.planner), "plan", body, signature):
            raise ProtocolError("plan not signed by the planner it names")
        document._check(spec)
        return document

    def _check(self, spec: PipelineSpec) -> None:
        """Check the rules that do not depend on the current state of the swarm."""
        if self.members != sorted(set(self.members)) or len(self.stages) != len(self.members):
            raise ProtocolError("plan whose members are not in order, or not as many as its stages")
        starts = Counter(path[0] for path in self.paths)
        for path in self.paths:
            stages = [self.stages[place] for place in path if place < len(self.members)]
            if len(stages) != spec.path_length or max(stages) >= spec.stages or not is_order(stages, spec.stages):
                raise ProtocolError("plan with a path against the rules")
        if any(starts[place] != spec.microbatches for place, stage in enumerate(self.stages) if stage == 0):
            raise ProtocolError("plan with too many or too few microbatches of an origin")

    def paths_from(self, peer: PeerId) -> list[dict[int, PeerId]]:
        """For each microbatch that `peer` starts: the stages that it visits after stage 0, and the peer of each."""
        own = [path[1:] for path in self.paths if self.members[path[0]] == peer]
        return [{self.stages[place]: PeerId(self.members[place]) for place in path} for path in own]

    def in_case(self, case: Case, members: Sequence[PeerId]) -> Plan:
        """Translate the plan's peers into the node numbers of a case, whose nodes are `members`.

        A peer that has left or changed its stage is replaced by the first peer that holds the planned stage.
        Microbatches whose origin has left are omitted.
        """
        partition = case.partition
        assert partition is not None
        node_of = {peer: node for node, peer in enumerate(members)}

        def node_for(place: int) -> int:
            holders = partition[self.stages[place]]
            node = node_of.get(PeerId(self.members[place]), -1)
            return node if node in holders else holders[0]

        origins = {place for place, peer in enumerate(self.members) if node_of.get(PeerId(peer)) in partition[0]}
        return Plan(partition, tuple(tuple(map(node_for, path)) for path in self.paths if path[0] in origins))


def plan_number(iteration: int) -> int:
    """The number of the plan that is due in an iteration; the first is 1."""
    return iteration // PLAN_ITERATIONS + 1


def planners(members: Iterable[PeerId], *, run: RunId, number: int) -> list[PeerId]:
    """The peers that may make plan `number`, in the order in which they try."""
    order = {peer: hashlib.sha256(f"llm-node:plan\0{run}\0{number}\0{peer}".encode()).digest() for peer in members}
    return sorted(order, key=order.__getitem__)[:NUM_PLANNERS]


def is_slow(document: PlanDocument, case: Case, members: Sequence[PeerId]) -> bool:
    """Whether the plan takes more than TOLERANCE times as long in this case as a plan from `construct`."""
    try:
        return expected_s(case, document.in_case(case, members)) > TOLERANCE * expected_s(case, construct(case))
    except UserError:
        return False


class PlanBook:
    """Holds the newest plan and serves it. A bootstrap node has a plan book too, for `llm-node plan --peer`.

    Args:
        payload_bytes: size of a microbatch's activations; 0 if this node need not check how fast plans are.
    """

    def __init__(self, manifest: Manifest, *, payload_bytes: int, transport: Transport, events: EventLog) -> None:
        self._run, self._spec, self._payload_bytes = manifest.run_id, manifest.pipeline, payload_bytes
        self._transport, self._events = transport, events
        self._refused: set[tuple[int, PeerId]] = set()
        self._data = b""
        self.newest: PlanDocument | None = None
        transport.handle(PLAN_PROTOCOL, self.serve)

    @property
    def number(self) -> int:
        """Number of the newest plan; 0 if there is none."""
        return 0 if self.newest is None else self.newest.number

    async def serve(self, stream: Stream) -> None:
        """Send the newest plan; an empty frame if there is none."""
        await write_frame(stream, self._data)

    def keep(self, document: PlanDocument, data: bytes, **search: float) -> None:
        """Replace the newest plan, and emit an event with its data and the numbers in `search`."""
        self.newest, self._data = document, data
        self._refused = {refused for refused in self._refused if refused[0] > document.number}
        self._events.emit(
            "plan",
            number=document.number,
            planner=document.planner,
            iteration_s=round(document.iteration_s, 4),
            microbatches=len(document.paths),
            **search,
        )

    async def follow(self, records: Records) -> None:
        """Fetch the newest plan of the swarm, on a node that does not train."""
        training = stage_peers(records)
        if training:
            iteration = median_low(record.iteration for record in training.values())
            await self.fetch(training, at_most=plan_number(iteration) + 1)

    async def fetch(self, records: Records, *, at_most: int) -> None:
        """Fetch the newest plan that another stage peer offers, if it is newer than ours and its number is at most
        `at_most`."""
        own = self._transport.peer_id
        newer = [p for p, r in records.items() if self.number < r.plan <= at_most and (r.plan, p) not in self._refused]
        newer.sort(key=lambda peer: (-records[peer].plan, hashlib.sha256(f"{own}/{peer}".encode()).digest()))
        for peer in newer[:NUM_ASKED]:
            try:
                async with asyncio.timeout(FETCH_TIMEOUT_S):
                    async with await self._transport.open(peer, PLAN_PROTOCOL) as stream:
                        data = await read_frame(stream, max_bytes=MAX_PLAN_BYTES)
                if not data:
                    continue
                document = PlanDocument.read(data, run=self._run, spec=self._spec)
                reason = await self._objection(document, records, at_most=at_most)
            except ProtocolError as error:
                reason = error.reason
            except (LlmNodeError, TimeoutError):
                continue
            if reason is None:
                self.keep(document, data)
                return
            self._refused.add((records[peer].plan, peer))
            self._events.emit("plan_refused", number=records[peer].plan, reason=reason, peer=peer)

    async def _objection(self, document: PlanDocument, records: Records, *, at_most: int) -> str | None:
        """The reason why this peer does not follow a valid plan, or None."""
        if not self.number < document.number <= at_most:
            return "it is not due"
        if document.planner not in planners(records, run=self._run, number=document.number):
            return "its planner was not drawn"
        if self._payload_bytes:
            problem = live_case(records, spec=self._spec, payload_bytes=self._payload_bytes)
            if problem is not None and await asyncio.to_thread(is_slow, document, *problem):
                return "it is slower than a plan made without a search"
        return None


class LivePlanner(PlanBook):
    """Holds a stage peer's newest plan, and makes a plan when this peer is drawn as planner.

    Args:
        payload_bytes: size of a microbatch's activations.
        judges: whether to refuse slow plans. This is needed only at stage 0, whose peers choose the paths.
    """

    def __init__(self, session: Session, *, payload_bytes: int, judges: bool) -> None:
        super().__init__(
            session.manifest,
            payload_bytes=payload_bytes if judges else 0,
            transport=session.service.transport,
            events=session.events,
        )
        self._identity, self._compute, self._own_payload_bytes = session.identity, session.compute, payload_bytes
        self._took_s: tuple[int, list[float]] = 0, []
        """Number of a plan, and the seconds that each iteration with it took."""

    def note_iteration(self, number: int, seconds: float) -> None:
        """Record how long an iteration with plan `number` (0 for none) took, without the inner step."""
        if number != self._took_s[0]:
            self._took_s = number, []
        self._took_s[1].append(seconds)

    async def look(self, records: Records, iteration: int) -> None:
        """Fetch a newer plan, or make one if it is this peer's turn. `records` include this peer's own."""
        number = plan_number(iteration)
        await self.fetch(records, at_most=number)
        drawn = planners(records, run=self._run, number=number)
        if self.number < number and self._identity.peer_id in drawn:
            # Wait before planning: the iterations with the last plan show how long transfers take.
            turn = drawn.index(self._identity.peer_id) + 1
            if iteration % PLAN_ITERATIONS >= turn * PLAN_ITERATIONS // (len(drawn) + 1):
                await self._make(records, number)

    async def _make(self, records: Records, number: int) -> None:
        problem = live_case(records, spec=self._spec, payload_bytes=self._own_payload_bytes)
        if problem is None:
            return
        case, members = problem
        stages, incumbent = [records[peer].stage or 0 for peer in members], None
        if self.newest is not None and (self.newest.members, self.newest.stages) == (members, stages):
            incumbent = self.newest.in_case(case, members)
        # An origin that refused the plan uses other paths. Then the iteration times say nothing about the plan.
        is_followed = all(record.plan == self.number for record in records.values() if record.stage == 0)
        plan_of_times, times_s = self._took_s
        is_known = is_followed and plan_of_times == self.number > 0 and len(times_s) >= MIN_ITERATIONS
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            plan, iteration_s = await self._compute.run_in_process(
                make_plan, case, incumbent, seed=number, took_s=median(times_s) if is_known else None
            )
        except (UserError, TimeoutError, OSError):
            return  # without a plan, microbatches take greedy paths
        if iteration_s == math.inf or number <= self.number:
            return
        document = PlanDocument(
            run=self._run,
            number=number,
            planner=self._identity.peer_id,
            members=[*members],
            stages=stages,
            paths=[list(path) for path in plan.paths],
            iteration_s=iteration_s,
        )
        if len(data := document.sign(self._identity)) <= MAX_PLAN_BYTES:
            self.keep(document, data, search_s=round(loop.time() - started_s, 2))
