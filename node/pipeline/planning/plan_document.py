"""The signed plan that the peers of a live swarm send to each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Annotated

from pydantic import Field

from node.pipeline.passes.messages import MAX_PATH
from node.pipeline.planning.problem import MAX_STAGES, Case, Plan, is_order
from protocol.errors import ProtocolError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, RunId, verify
from protocol.run.manifest import PipelineSpec
from protocol.wire.messages import MAX_MESSAGE_BYTES, Hash, Message, PeerIdText, decode_message, encode_message

PLAN_PROTOCOL = "/llm-node/plan/1"
MAX_MEMBERS = MAX_MICROBATCHES = 512
MAX_PLAN_BYTES = MAX_MESSAGE_BYTES


Place = Annotated[int, Field(ge=0, lt=MAX_MEMBERS)]
"""The index of a peer in `PlanDocument.members`."""


class PlanDocument(Message):
    """One plan of a live swarm. On the wire it follows its planner's signature, so that any peer can pass it on."""

    run: Hash
    number: Annotated[int, Field(ge=1, le=10**9)]
    """Number of the plan; see `plan_number` in plan_book.py."""
    planner: PeerIdText
    members: Annotated[list[PeerIdText], Field(min_length=1, max_length=MAX_MEMBERS)]
    """The stage peers, sorted."""
    stages: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_STAGES)]], Field(min_length=1, max_length=MAX_MEMBERS)]
    """The stage that each member holds."""
    paths: Annotated[
        list[Annotated[list[Place], Field(min_length=1, max_length=MAX_PATH)]],
        Field(min_length=1, max_length=MAX_MICROBATCHES),
    ]
    """The path of each micro-batch, as indices into `members`, in the order in which the micro-batches start."""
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
            if len(stages) != spec.path_length or max(stages) >= spec.stages:
                raise ProtocolError("plan with a path against the rules")
            if not is_order(stages, spec.stages, spec.fixed_stages):
                raise ProtocolError(
                    "plan with a path against the rules: it steps back, jumps too far or skips a fixed stage"
                )
        if any(starts[place] != spec.microbatches for place, stage in enumerate(self.stages) if stage == 0):
            raise ProtocolError("plan with too many or too few micro-batches of a first-stage peer")

    def is_followed_in(self, iteration: int, spec: PipelineSpec) -> bool:
        """Whether micro-batches take these paths. The fastest plan may always skip a slow stage, which would then never
        learn. So a plan that gives a stage less than half of its share is followed only in every other iteration."""
        visits = Counter(self.stages[place] for path in self.paths for place in path)
        is_fair = all(2 * visits[stage] >= spec.visit_fraction(stage) * len(self.paths) for stage in range(spec.stages))
        return is_fair or iteration % 2 == 0

    def paths_from(self, peer: PeerId) -> list[dict[int, PeerId]]:
        """For each micro-batch that `peer` starts: the stages that it visits after stage 0, and the peer of each."""
        own = [path[1:] for path in self.paths if self.members[path[0]] == peer]
        return [{self.stages[place]: PeerId(self.members[place]) for place in path} for path in own]

    def in_case(self, case: Case, members: Sequence[PeerId]) -> Plan:
        """Translate the plan's peers into the node numbers of a case, whose nodes are `members`.

        A peer that has left or changed its stage is replaced by the first peer that holds the planned stage.
        Micro-batches whose first-stage peer has left are omitted.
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
