"""Makes the plan of a live swarm when this peer is chosen. There is no coordinator.

A hash draws three planners for each plan (plan_book.py). The first makes the plan; if it does not,
the second and the third try later. The planner builds the problem from the peers' signed records
(live_problem.py), searches in a separate process (live_search.py), and signs the result
(plan_document.py). A peer that was installed without a C compiler makes no plans.
"""

from __future__ import annotations

import asyncio
import math
from statistics import median

from node.pipeline.planning.live_problem import live_case
from node.pipeline.planning.live_search import make_plan_as_json
from node.pipeline.planning.plan_book import PLAN_ITERATIONS, PlanBook, plan_number, planners
from node.pipeline.planning.plan_document import MAX_PLAN_BYTES, PlanDocument
from node.pipeline.planning.problem import Plan
from node.pipeline.planning.simulate import has_simulator
from node.pipeline.stage_records import Records
from node.runtime.compute import Compute
from node.swarm.swarm_node import LocalResources
from protocol.run.manifest import Manifest

MIN_ITERATIONS = 3
"""Measured iterations that are needed before their times influence the next plan."""


class LivePlanner(PlanBook):
    """Holds a stage peer's newest plan, and makes a plan when this peer is drawn as planner.

    Args:
        payload_bytes: mean size of a micro-batch's activations and their gradient.
        judges: whether to refuse slow plans. This is needed only at stage 0, whose peers choose the paths.
    """

    def __init__(
        self, manifest: Manifest, *, resources: LocalResources, compute: Compute, payload_bytes: int, judges: bool
    ) -> None:
        super().__init__(
            manifest,
            payload_bytes=payload_bytes if judges else 0,
            transport=resources.transport,
            events=resources.events,
        )
        self._identity = resources.identity
        self._compute = compute
        self._own_payload_bytes = payload_bytes
        self._took_s: tuple[int, list[float]] = 0, []
        """Number of a plan, and the seconds that each iteration with it took."""

    def note_iteration(self, number: int, seconds: float, *, iteration: int) -> None:
        """Record how long an iteration with plan `number` (0 for none) took, without the inner step."""
        if self.newest is not None and not self.newest.is_followed_in(iteration, self._spec):
            return
        if number != self._took_s[0]:
            self._took_s = number, []
        self._took_s[1].append(seconds)

    async def poll(self, records: Records, iteration: int) -> None:
        """Fetch a newer plan, or make one if this peer is chosen. `records` include this peer's own."""
        number = plan_number(iteration)
        await self.fetch(records, at_most=number)
        drawn = planners(records, run=self._run, number=number)
        if self.number < number and self._identity.peer_id in drawn and has_simulator():
            # Wait before planning: the iterations with the last plan show how long transfers take.
            position = drawn.index(self._identity.peer_id) + 1
            if iteration % PLAN_ITERATIONS >= position * PLAN_ITERATIONS // (len(drawn) + 1):
                await self._make(records, number)

    async def _make(self, records: Records, number: int) -> None:
        problem = live_case(records, spec=self._spec, payload_bytes=self._own_payload_bytes)
        if problem is None:
            return
        case, members = problem
        stages = [records[peer].stage or 0 for peer in members]
        incumbent = None
        if self.newest is not None and (self.newest.members, self.newest.stages) == (members, stages):
            incumbent = self.newest.in_case(case, members)
        # A first-stage peer that refused the plan uses other paths. Then the iteration times say nothing about the plan.
        is_followed = all(record.plan == self.number for record in records.values() if record.stage == 0)
        plan_of_times, times_s = self._took_s
        is_known = is_followed and plan_of_times == self.number > 0 and len(times_s) >= MIN_ITERATIONS
        took_s = median(times_s) if is_known else None
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            plan, iteration_s = await self._compute.run_in_process(
                make_plan_as_json, case.model_dump(), incumbent and incumbent.to_json(), number, took_s
            )
        except (TimeoutError, OSError):
            return  # without a plan, micro-batches take greedy paths
        if iteration_s == math.inf or number <= self.number:
            return
        document = PlanDocument(
            run=self._run,
            number=number,
            planner=self._identity.peer_id,
            members=[*members],
            stages=stages,
            paths=[list(path) for path in Plan.from_json(plan).paths],
            iteration_s=iteration_s,
        )
        if len(data := document.sign(self._identity)) <= MAX_PLAN_BYTES:
            self.keep(document, data, search_s=round(loop.time() - started_s, 2))
