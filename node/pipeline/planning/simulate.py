"""The cost model: an event simulation that computes how long an iteration takes with a given plan.

A micro-batch runs forward along its path, returns to its first peer for the loss, and runs backward along
the same path. Each node has three resources, which its peers share. Each serves one micro-batch at a time:

    device      tasks in order of arrival; a micro-batch that stays on the node continues at once
    uplink      first the payload with the longest way left, as in node/pipeline/passes/forwarder.py
    downlink    payloads in order of arrival

A connection that is slower than the uplink and the downlink at its ends is a further resource between them.
A forward pass takes one of its peer's slots, until the micro-batch's backward pass starts there. A forward
pass that waits for a slot does not hold up other tasks. A hop within a node takes no time.

A search spends most of its time here, so simulate.c does the same if there was a C compiler at installation.
"""

import ctypes
import functools
import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kernels.native import library_named
from node.pipeline.planning.problem import Case, Costs, Plan

FORWARD, LOSS, BACKWARD = 0, 1, 2
SAME_TIME_S = 1e-12
BY_ARRIVAL, FIRST = -2, -1
PADDING = -1
PYTHON_SLOWDOWN = 30

Paths = NDArray[np.int32]
Numbers = NDArray[np.float64]


class Done(NamedTuple):
    """One task of a finished iteration."""

    node: int
    microbatch: int
    kind: int
    start_s: float
    end_s: float


@dataclass(slots=True)
class _Operation:
    """One use of a resource. After `work_s`, the resource stays busy for `gap_s`, and the micro-batch needs `travel_s`
    to reach its next operation. The waiting operation with the lowest `rank` is next. It takes `slots` of its `peer`."""

    resource: int
    work_s: float = 0.0
    gap_s: float = 0.0
    travel_s: float = 0.0
    rank: int = BY_ARRIVAL
    task: int | None = None
    peer: int = 0
    slots: int = 0


class _NativeCosts(ctypes.Structure):
    """`Costs` in simulate.c."""

    _fields_ = (
        *((name, ctypes.c_int32) for name in ("num_nodes", "num_peers", "max_path_length")),
        *((name, ctypes.c_double) for name in ("backward_multiplier", "loss_multiplier", "gap_s", "gap_first_s")),
        *((name, ctypes.c_void_p) for name in ("forward_s", "link_s", "uplink_s", "downlink_s", "connection_s")),
        *((name, ctypes.c_void_p) for name in ("work", "hosts", "slots")),
    )


class Simulator:
    """Simulates iterations with these costs."""

    def __init__(self, costs: Costs) -> None:
        self.costs = costs
        times = (costs.forward_s, costs.link_s, costs.uplink_s, costs.downlink_s, costs.connection_s)
        self._times = [np.array(values, dtype=np.float64) for values in times]

    def iteration_s(self, plan: Plan, *, starts: Numbers | None = None) -> float:
        """`place` and `run` a plan."""
        self.place(plan)
        return self.run(path_table(plan.paths), ends=np.empty(len(plan.paths)), starts=starts)

    def place(self, plan: Plan) -> None:
        """Use the peers of this plan from now on."""
        costs = self.costs
        self._hosts = plan.hosts or range(costs.num_nodes)
        self._work = [costs.stage_work[stage] for _, stage in sorted(plan.stage_of.items())]
        self._slots = [costs.slots_per_node[node] for node in self._hosts]
        self._arrays = [*self._times, np.array(self._work), *np.array([self._hosts, self._slots], dtype=np.int32)]
        pointers = [array.ctypes.data if array.size else None for array in self._arrays]
        factors = (costs.backward_multiplier, costs.loss_multiplier, costs.gap_s, costs.gap_first_s)
        self._native = _NativeCosts(costs.num_nodes, len(self._hosts), max(map(len, plan.paths)), *factors, *pointers)

    def run(self, paths: Paths, *, cutoff_s: float = math.inf, ends: Numbers, starts: Numbers | None = None) -> float:
        """Seconds until the last backward pass has ended; infinite if that never happens, or happens after `cutoff_s`.

        Args:
            paths: a `path_table`, in the order in which micro-batches start.
            ends: [micro-batches], receives the time at which each micro-batch ended if the result is finite.
            starts: [micro-batches, 2 · path length + 1], receives the start time of each task that starts.
        """
        if (function := _compiled()) is None:
            end_s = self._run_in_python(paths, ends, starts)
            return end_s if end_s <= cutoff_s else math.inf
        starts_address = None if starts is None else starts.ctypes.data
        seconds = function(
            ctypes.byref(self._native), len(paths), paths.ctypes.data, cutoff_s, ends.ctypes.data, starts_address
        )
        if math.isnan(seconds):
            raise MemoryError
        return float(seconds)

    def _operations(self, path: list[int]) -> list[_Operation]:
        costs = self.costs
        found: list[_Operation] = []
        before = path[0]
        for task, peer in enumerate([*path, path[0], *reversed(path)]):
            sender, node = self._hosts[before], self._hosts[peer]
            if sender != node and costs.uplink_s:
                up_s, down_s = costs.uplink_s[sender], costs.downlink_s[node]
                travel_s = max(costs.link_s[sender][node], up_s, down_s)
                found.append(_Operation(costs.num_nodes + sender, gap_s=up_s, rank=task))
                if costs.connection_s and (connection_s := costs.connection_s[sender][node]) > max(up_s, down_s):
                    found.append(_Operation((3 + sender) * costs.num_nodes + node, gap_s=connection_s))
                found.append(_Operation(2 * costs.num_nodes + node, gap_s=down_s, travel_s=travel_s))
            elif sender != node:
                found[-1].travel_s = costs.link_s[sender][node]
            slots = (task < len(path)) - (task > len(path))
            work = {1: self._work[peer], 0: costs.loss_multiplier, -1: self._work[peer] * costs.backward_multiplier}
            gap_s = costs.gap_s if task else costs.gap_first_s
            rank = FIRST if sender == node and before != peer else BY_ARRIVAL
            found.append(_Operation(node, costs.forward_s[node] * work[slots], gap_s, 0.0, rank, task, peer, slots))
            before = peer
        return found

    def _run_in_python(self, paths: Paths, ends: Numbers, starts: Numbers | None) -> float:
        """An event says that micro-batch `number` arrives at its next resource, or that resource `~number` is free."""
        left = [self._operations([peer for peer in path if peer != PADDING])[::-1] for path in paths.tolist()]
        slots = [*self._slots]
        events = [(0.0, number) for number in range(len(left))]
        free_at_s = defaultdict[int, float](float)
        waiting = defaultdict[int, dict[int, _Operation]](dict)
        ranks: dict[int, tuple[float, int]] = {}
        while events:
            now_s = events[0][0]
            touched = set()
            while events and events[0][0] <= now_s + SAME_TIME_S:  # before any resource chooses
                number = heapq.heappop(events)[1]
                touched.add(resource := ~number if number < 0 else left[number][-1].resource)
                if number >= 0:
                    operation = waiting[resource][number] = left[number].pop()
                    ranks[number] = now_s if operation.rank == BY_ARRIVAL else operation.rank, number
            for resource in touched:
                if free_at_s[resource] <= now_s + SAME_TIME_S:
                    ready = [ranks[n] for n, task in waiting[resource].items() if task.slots <= slots[task.peer]]
                    if not ready:
                        continue
                    number = min(ready)[1]
                    operation = waiting[resource].pop(number)
                    slots[operation.peer] -= operation.slots
                    if starts is not None and operation.task is not None:
                        starts[number, operation.task] = now_s
                    ends[number] = end_s = now_s + operation.work_s
                    free_at_s[resource] = end_s + operation.gap_s
                    if left[number]:
                        heapq.heappush(events, (end_s + operation.travel_s, number))
                if waiting[resource]:
                    heapq.heappush(events, (free_at_s[resource], ~resource))
        return math.inf if any(waiting.values()) else float(ends.max())


def path_table(paths: Sequence[Sequence[int]]) -> Paths:
    """An array with one path in each row. Shorter paths end with PADDING."""
    return np.array([*itertools.zip_longest(*paths, fillvalue=PADDING)], dtype=np.int32).T.copy()


def num_simulations(plan: Plan, *, max_tasks: int) -> int:
    """How often a plan can be simulated in the time that simulate.c needs for `max_tasks`. This limits the searches of
    a live swarm, because a time limit would make their results depend on chance."""
    num_tasks = sum(2 * len(path) + 1 for path in plan.paths)
    return max_tasks // (num_tasks * (1 if _compiled() else PYTHON_SLOWDOWN))


@functools.cache
def _compiled() -> ctypes._FuncPointer | None:
    library = library_named("simulate", Path(__file__).parent)
    if library is None:
        return None
    function = library.llm_node_iteration
    function.restype = ctypes.c_double
    function.argtypes = (
        ctypes.c_void_p,
        ctypes.c_int32,
        ctypes.c_void_p,
        ctypes.c_double,
        ctypes.c_void_p,
        ctypes.c_void_p,
    )
    return function


def simulate(case: Case, plan: Plan) -> tuple[float, list[Done]]:
    """The iteration's seconds and its tasks in order; infinity if micro-batches wait for each other forever."""
    kinds = (*[FORWARD] * case.path_length, LOSS, *[BACKWARD] * case.path_length)
    factors = (1.0, case.loss_multiplier, case.backward_multiplier)
    starts = np.full((len(plan.paths), len(kinds)), math.inf)
    seconds = Simulator(case).iteration_s(plan, starts=starts)
    tasks = [
        Done(node, number, kind, start_s, start_s + factors[kind] * case.forward_s[node])
        for number, path in enumerate(plan.paths)
        for node, kind, start_s in zip((*path, path[0], *reversed(path)), kinds, starts[number].tolist(), strict=True)
        if start_s < math.inf
    ]
    return seconds, sorted(tasks, key=lambda task: task.start_s)
