"""Peers follow a plan only if it is fast and comes from a planner that was drawn."""

from typing import Any

import pytest

from node.events import EventLog
from node.pipeline.planning.live_problem import live_case
from node.pipeline.planning.plan_book import PlanBook, is_slow, planners
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.node.pipeline.planning.cases import needs_simulator, without_simulator
from tests.node.pipeline.planning.live_swarm import BAD, GOOD, PAYLOAD, SPEC, document, link, problem, records
from tests.node.pipeline.records import RUN, identity, peer_id
from tests.node.pipeline.stages import staged_manifest


def test_planners_rotate_and_all_peers_determine_the_same_one() -> None:
    members = [peer_id(number) for number in range(20)]
    chosen = [planners(members, run=RUN, number=number)[0] for number in range(200)]
    assert len(set(chosen)) > 15
    assert planners(members, run=RUN, number=7) == planners(members[::-1], run=RUN, number=7)


LIES = {"p6": {"links": [link(7, 60.0, 1e5)]}, "p7": {"links": records()[peer_id(7)].links[:6]}}
"""With this false latency, every iteration would seem to take a minute, so that even a bad plan would look normal."""


@needs_simulator
@pytest.mark.parametrize("lies", [{}, LIES], ids=["honest records", "a false latency"])
def test_a_slow_plan_is_recognised(lies: dict[str, Any]) -> None:
    case, members = problem(**lies)
    assert lies or not is_slow(document(*GOOD), case, members)
    assert is_slow(document(*BAD), case, members)
    without_one = [peer for peer in records(**lies) if peer != peer_id(7)]
    smaller = live_case({peer: records(**lies)[peer] for peer in without_one}, spec=SPEC, payload_bytes=PAYLOAD)
    assert smaller is not None
    assert is_slow(document(*BAD), *smaller), "a plan with a peer that has left must be compared too"


@needs_simulator
def test_peers_follow_good_plans_and_refuse_slow_ones_and_those_of_a_wrong_planner() -> None:
    """The bootstrap node (payload_bytes 0) stores slow plans too, because it does not follow any."""
    manifest = staged_manifest(4, microbatches=3, skip_ratio=0.25)
    run = manifest.run_id
    drawn = planners(records(), run=run, number=3)
    good, other = (next(n for n in range(8) if (peer_id(n) in drawn) == is_drawn) for is_drawn in (True, False))

    async def fetched(paths: tuple[tuple[int, ...], ...], planner: int, payload_bytes: int, at_most: int) -> list[Any]:
        network, events, recorded = MemoryNetwork(), EventLog(), list[Any]()
        events.listen(
            lambda event: recorded.append(event.fields["reason"] if event.name == "plan_refused" else event.name)
        )
        async with MemoryTransport(network, peer_id(20)) as own, MemoryTransport(network, peer_id(0)) as donor:
            theirs = PlanBook(manifest, payload_bytes=0, transport=donor, events=EventLog())
            plan = document(*paths, planner=planner, run=run)
            theirs.keep(plan, plan.sign(identity(planner)))
            book = PlanBook(manifest, payload_bytes=payload_bytes, transport=own, events=events)
            for _ in range(2):
                await book.fetch(records(p0={"plan": 3}), at_most=at_most)
        return recorded

    assert run_virtual(fetched(GOOD, good, PAYLOAD, 3)) == ["plan"]
    assert run_virtual(fetched(BAD, good, PAYLOAD, 3)) == ["it is slower than a plan made without a search"]
    assert run_virtual(fetched(BAD, good, 0, 3)) == ["plan"]
    assert run_virtual(fetched(GOOD, other, PAYLOAD, 3)) == ["its planner was not drawn"]
    assert run_virtual(fetched(GOOD, good, PAYLOAD, 2)) == []
    with without_simulator():
        assert run_virtual(fetched(GOOD, good, PAYLOAD, 3)) == ["plan"]
