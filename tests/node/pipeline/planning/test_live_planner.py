"""The peer that is chosen to make a plan."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from node.events import EventLog
from node.pipeline.planning.live_planner import LivePlanner
from node.pipeline.planning.plan_book import PLAN_ITERATIONS, planners
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.node.pipeline.planning.cases import needs_simulator
from tests.node.pipeline.planning.live_swarm import BAD, GOOD, PAYLOAD, document, records
from tests.node.pipeline.records import identity, on_machine, peer_id
from tests.node.pipeline.stages import staged_manifest
from tests.node.virtual_swarm import VirtualCompute


class WatchingCompute(VirtualCompute):
    """Records the iteration time that is passed to each search for a plan, and lets the search fail."""

    def __init__(self) -> None:
        super().__init__(seconds_per_call=0.0)
        self.took_s: list[float | None] = []

    async def run_in_process(self, function: Callable[..., Any], /, *args: Any) -> Any:
        self.took_s.append(args[-1])
        raise TimeoutError


@needs_simulator
@pytest.mark.parametrize(
    ("paths", "followed", "took_s"), [(GOOD, (1, 1), 60.0), (GOOD, (1, 0), None), (BAD, (1, 1), 5.0)]
)
def test_the_length_of_iterations_counts_only_if_all_origins_follow_the_plan(
    paths: tuple[tuple[int, ...], ...], followed: tuple[int, int], took_s: float | None
) -> None:
    """BAD always skips the last stage, so it is followed only in even iterations."""
    manifest = staged_manifest(4)
    plans = dict(zip(("p0", "p1"), ({"plan": number} for number in followed), strict=True))
    drawn = planners(records(), run=manifest.run_id, number=2)[0]
    own = next(identity(number) for number in range(8) if peer_id(number) == drawn)
    compute, transport = WatchingCompute(), MemoryTransport(MemoryNetwork(), own.peer_id)
    resources: Any = SimpleNamespace(identity=own, transport=transport, events=EventLog())
    planner = LivePlanner(manifest, resources=resources, compute=compute, payload_bytes=PAYLOAD, judges=False)
    planner.keep(document(*paths, number=1), b"")
    for iteration, seconds in enumerate((4.0, 70.0, 5.0, 70.0, 60.0)):
        planner.note_iteration(1, seconds, iteration=iteration)
    run_virtual(planner.poll(records(**plans), 2 * PLAN_ITERATIONS - 1))
    assert compute.took_s == [took_s]

    shared = {"certificate": on_machine(9)}
    run_virtual(planner.poll(records(p2=shared, p4=shared), 2 * PLAN_ITERATIONS - 1))
    assert (planner.number, compute.took_s) == (0, [took_s]), "no plan is kept or made while a machine has two stages"
