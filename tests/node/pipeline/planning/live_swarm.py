"""The records of eight peers in four stages, with plans for them."""

from typing import Any

from node.pipeline.planning.live_problem import live_case
from node.pipeline.planning.plan_document import PlanDocument
from node.pipeline.planning.problem import Case
from protocol.identity import PeerId
from protocol.run.manifest import PipelineSpec
from protocol.run.records import LinkNote, PeerRecord, tail_of
from tests.node.pipeline.records import RUN, peer_id, record

SPEC = PipelineSpec(stages=4, skip_ratio=0.25, microbatches=3, slots=3)
PAYLOAD = 100_000


def link(peer: int, latency_s: float, bytes_per_s: float) -> LinkNote:
    return LinkNote(peer=tail_of(peer_id(peer)), latency_s=latency_s, bytes_per_s=bytes_per_s)


def records(**changes: dict[str, Any]) -> dict[PeerId, PeerRecord]:
    """Records of eight peers in four stages. Links between peers with odd and with even numbers are slow.

    Args:
        changes: other fields of some records, such as `p3={"forward_s": 1.0}`.
    """
    found = {}
    for number in range(8):
        near, far = (0.01, 1e7), (0.2, 1e5)
        links = [link(n, *(near if n % 2 == number % 2 else far)) for n in range(8) if n != number]
        fields = {"forward_s": 0.1, "backward_s": 0.3, "loss_s": 0.05, "links": links} | changes.get(f"p{number}", {})
        found[peer_id(number)] = record(number, number // 2, **fields)
    return found


def problem(**changes: dict[str, Any]) -> tuple[Case, list[PeerId]]:
    found = live_case(records(**changes), spec=SPEC, payload_bytes=PAYLOAD)
    assert found is not None
    return found


def document(*paths: tuple[int, ...], planner: int = 0, **changes: Any) -> PlanDocument:
    """A plan by peer `planner` in which the micro-batches take these paths."""
    members = sorted(map(peer_id, range(8)))
    fields = {
        "run": RUN,
        "number": 3,
        "planner": peer_id(planner),
        "members": members,
        "stages": [next(n // 2 for n in range(8) if peer_id(n) == peer) for peer in members],
        "paths": [[members.index(peer_id(number)) for number in path] for path in paths],
        "iteration_s": 1.0,
    }
    return PlanDocument.model_validate(fields | changes)


GOOD = ((0, 2, 4), (1, 3, 5), (0, 2, 6), (1, 3, 7), (0, 2, 4), (1, 3, 7))
BAD = ((0, 3, 4), (0, 3, 4), (0, 3, 4), (1, 2, 5), (1, 2, 5), (1, 2, 5))
"""The paths of two plans. GOOD uses only fast links, BAD only slow ones."""
