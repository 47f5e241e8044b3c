"""Keeps the plan that this node follows up to date.

Every PLAN_ITERATIONS iterations a new plan is due, and a hash draws three planners for it. Each peer
publishes the number of its plan in its record. The other peers fetch the plan from any peer that has
it.

A peer follows a plan only if one of the three planners signed it, it is valid, and it is not much
slower than a plan that the peer itself makes with `construct`. If there is no plan, or a stage of a
planned path has no peer left, micro-batches take greedy paths (node/pipeline/passes/routing.py).
There is no plan while a machine holds several stages, because the planner assumes a CPU and an uplink for each peer.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Sequence
from statistics import median_low

from node.events import EventLog, peer_name
from node.pipeline.planning.initial_plan import construct
from node.pipeline.planning.live_problem import live_case
from node.pipeline.planning.plan_document import MAX_PLAN_BYTES, PLAN_PROTOCOL, PlanDocument
from node.pipeline.planning.problem import Case
from node.pipeline.planning.variants import expected_s
from node.pipeline.stage_records import Records, has_shared_machine, stage_peers
from protocol.errors import LlmNodeError, ProtocolError, UserError
from protocol.identity import PeerId, RunId
from protocol.run.manifest import Manifest
from protocol.run.private_streams import open_private, serve_private
from protocol.wire.messages import read_frame, write_frame
from protocol.wire.transport import Stream, Transport

PLAN_ITERATIONS = 16
"""Iterations until the next plan. Paths differ between plans, so that over time every replica receives micro-batches of
all first-stage peers and with all patterns of skipped stages."""
NUM_PLANNERS = 3
TOLERANCE = 1.1
"""A plan may take this many times as long as one from `construct`, since peers read records at different times."""
NUM_ASKED = 3
FETCH_TIMEOUT_S = 10.0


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
    except UserError:  # no plan is possible, or this peer has no simulator
        return False


class PlanBook:
    """Holds the newest plan and serves it. A bootstrap node has a plan book too, for `llm-node plan --peer`.

    Args:
        payload_bytes: mean size of activations and gradients; 0 if this node need not check how fast plans are.
    """

    def __init__(self, manifest: Manifest, *, payload_bytes: int, transport: Transport, events: EventLog) -> None:
        self._run = manifest.run_id
        self._spec = manifest.pipeline
        self._payload_bytes = payload_bytes
        self._transport = transport
        self._events = events
        self._refused: set[tuple[int, PeerId]] = set()
        self._data = b""
        self.newest: PlanDocument | None = None
        serve_private(transport, PLAN_PROTOCOL, self.serve)

    @property
    def number(self) -> int:
        """Number of the newest plan; 0 if there is none."""
        return 0 if self.newest is None else self.newest.number

    async def serve(self, stream: Stream) -> None:
        """Send the newest plan; an empty frame if there is none."""
        await write_frame(stream, self._data)

    def keep(
        self, document: PlanDocument, data: bytes, *, planner_name: str = "this peer", search_s: float | None = None
    ) -> None:
        """Replace the newest plan, and report it. `search_s` is how long this peer searched for it, if it did."""
        self.newest = document
        self._data = data
        self._refused = {refused for refused in self._refused if refused[0] > document.number}
        self._events.detail(
            "plan",
            f"Using plan {document.number} of {planner_name}; expected time per iteration: {document.iteration_s:.2f} s",
            number=document.number,
            planner=document.planner,
            iteration_s=round(document.iteration_s, 4),
            microbatches=len(document.paths),
            search_s=search_s,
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
        if has_shared_machine(records):
            self.newest = None
            self._data = b""
            return
        own = self._transport.peer_id
        newer = [p for p, r in records.items() if self.number < r.plan <= at_most and (r.plan, p) not in self._refused]
        newer.sort(key=lambda peer: (-records[peer].plan, hashlib.sha256(f"{own}/{peer}".encode()).digest()))
        for peer in newer[:NUM_ASKED]:
            try:
                async with asyncio.timeout(FETCH_TIMEOUT_S):
                    async with open_private(self._transport, peer, PLAN_PROTOCOL) as stream:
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
                self.keep(document, data, planner_name=peer_name(document.planner, records))
                return
            self._refused.add((records[peer].plan, peer))
            text = f"Not using plan {records[peer].plan}: {reason}"
            self._events.detail("plan_refused", text, number=records[peer].plan, reason=reason, peer=peer)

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
