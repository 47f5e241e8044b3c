"""An event simulation that computes how long an iteration takes with a given plan.

A micro-batch runs forward along its path, returns to its first node for the loss, and runs backward along the same path.
A node computes one task at a time, in order of arrival. A forward pass takes one of the node's slots; the slot is free
again when the micro-batch's backward pass starts there. A forward pass that waits for a slot does not hold up other
tasks.

Sending activations takes `link_s`. If the case has uplinks and downlinks, a node's payloads take turns as in
node/learners/pipeline/uplink.py. Transfers that still overlap share the lines with max-min fairness, which is close to what TCP
does: the line with the least speed per transfer divides its speed equally, and then the other transfers share what is
left of the other lines in the same way. The part of `link_s` in which no line is occupied is added at the end.

The planner spends most of its time here. Therefore simulate.c does the same, with exactly equal results; the Python
version is used if there was no C compiler at installation. A simulation stops as soon as its iteration can no longer
end before `cutoff_s`.
"""

from __future__ import annotations

import ctypes
import functools
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kernels.native import library_named
from node.learners.pipeline.planning.problem import Case, Plan
from node.learners.pipeline.uplink import TURN_SHARE

FORWARD, LOSS, BACKWARD = 0, 1, 2
SAME_TIME_S = 1e-12
NOTHING = 1e-9
"""A transfer has ended when less than this share of its payload is left; rounding can leave a remainder."""

Paths = NDArray[np.int32]
Numbers = NDArray[np.float64]
Event = tuple[float, int, int]
"""(time, micro-batch, task): the task arrives at its node. (time, micro-batch, ~task): the payload for that task is
ready. (time, −1 − node, 0): the node is free. (time, −1 − node, −1): a turn on its uplink ends."""


class Done(NamedTuple):
    """One task of a finished iteration."""

    node: int
    microbatch: int
    kind: int
    start_s: float
    end_s: float


class _Step(NamedTuple):
    """One task of a micro-batch.

    Args:
        link_s: time to send its result to the node of the next task.
        left_s: time from the task's arrival to the end of the micro-batch's last task, if nothing has to wait.
    """

    node: int
    kind: int
    duration_s: float
    link_s: float
    left_s: float


class _Case(ctypes.Structure):
    """`Case` in simulate.c."""

    _fields_ = (
        *((name, ctypes.c_int32) for name in ("num_nodes", "path_length")),
        *((name, ctypes.c_double) for name in ("backward_multiplier", "loss_multiplier", "gap_s", "gap_first_s")),
        *((name, ctypes.c_void_p) for name in ("forward_s", "link_s", "uplink_s", "downlink_s", "slots")),
    )


class Simulator:
    """Simulates iterations of one case.

    Args:
        is_native: False uses the Python version even if the compiled one is available.
    """

    def __init__(self, case: Case, *, is_native: bool = True) -> None:
        self._case = case
        self._function = _compiled() if is_native else None
        self._steps = functools.lru_cache(1 << 14)(functools.partial(_steps_of, case))
        times = (case.forward_s, case.link_s, case.uplink_s, case.downlink_s)
        self._arrays: list[NDArray[Any]] = [np.array(each, dtype=np.float64) for each in times]
        self._arrays.append(np.array(case.slots_per_node, dtype=np.int32))
        pointers = [array.ctypes.data if array.size else None for array in self._arrays]
        factors = (case.backward_multiplier, case.loss_multiplier, case.gap_s, case.gap_first_s)
        self._native_case = _Case(case.num_nodes, case.path_length, *factors, *pointers)

    def run(self, paths: Paths, *, cutoff_s: float = math.inf, ends: Numbers) -> float:
        """Seconds until the last backward pass has ended; infinite if that never happens, or happens after `cutoff_s`.

        Args:
            paths: [micro-batches, path length], C-contiguous, in the order in which micro-batches start.
            ends: [micro-batches], receives the time at which each micro-batch ended if the result is finite.
        """
        if self._function is None:
            steps = [self._steps(tuple(path)) for path in paths.tolist()]
            return _Iteration(self._case, steps).run(cutoff_s, ends)
        seconds = self._function(
            ctypes.byref(self._native_case), len(paths), paths.ctypes.data, cutoff_s, ends.ctypes.data
        )
        if math.isnan(seconds):
            raise MemoryError
        return float(seconds)


@functools.cache
def _compiled() -> ctypes._FuncPointer | None:
    library = library_named("simulate", Path(__file__).parent)
    if library is None:
        return None
    function = library.llm_node_simulate
    function.restype = ctypes.c_double
    function.argtypes = (ctypes.c_void_p, ctypes.c_int32, ctypes.c_void_p, ctypes.c_double, ctypes.c_void_p)
    return function


def simulate(case: Case, plan: Plan) -> tuple[float, list[Done]]:
    """The iteration's seconds and its tasks in order; infinity if micro-batches wait for each other forever."""
    iteration = _Iteration(case, [_steps_of(case, path) for path in plan.paths])
    return iteration.run(math.inf, np.empty(len(plan.paths))) + case.closing_s, iteration.done


def _steps_of(case: Case, path: Sequence[int]) -> tuple[_Step, ...]:
    """The tasks of a micro-batch on this path, in order."""
    nodes = (*path, path[0], *reversed(path))
    kinds = (*[FORWARD] * len(path), LOSS, *[BACKWARD] * len(path))
    factors = (1.0, case.loss_multiplier, case.backward_multiplier)
    links = (*(0.0 if a == b else case.link_s[a][b] for a, b in pairwise(nodes)), 0.0)
    steps = []
    left_s = 0.0
    for node, kind, link_s in reversed([*zip(nodes, kinds, links, strict=True)]):
        duration_s = factors[kind] * case.forward_s[node]
        left_s = left_s + link_s + duration_s
        steps.append(_Step(node, kind, duration_s, link_s, left_s))
    return tuple(reversed(steps))


class _Iteration:
    """One simulated iteration. `steps` are the tasks of every micro-batch."""

    def __init__(self, case: Case, steps: Sequence[tuple[_Step, ...]]) -> None:
        self._case = case
        self._steps = steps
        self._events: list[Event] = [(0.0, number, 0) for number in range(len(steps))]
        self._lines = _Lines(case, steps, self._events) if case.uplink_s else None
        self.done: list[Done] = []

    def run(self, cutoff_s: float, ends: Numbers) -> float:
        """See `Simulator.run`."""
        case = self._case
        events = self._events
        free_at = [0.0] * case.num_nodes
        slots = list(case.slots_per_node)
        wakes = [False] * case.num_nodes  # whether the event that the node is free is queued
        # Waiting tasks as (arrival, micro-batch, task). Only forward passes need a slot.
        forward: list[list[Event]] = [[] for _ in free_at]
        others: list[list[Event]] = [[] for _ in free_at]
        num_left = len(self._steps)
        latest = 0.0
        while True:
            if self._lines:
                self._lines.carry()
            if not events:
                return math.inf if num_left else latest
            now = events[0][0]
            touched = set()
            # All events of this moment are handled before any node chooses its next task.
            while events and events[0][0] <= now + SAME_TIME_S and events[0][2] >= 0:
                _, number, task = heappop(events)
                if number < 0:
                    node = -1 - number
                    wakes[node] = False
                else:
                    node, kind, *_, left_s = self._steps[number][task]
                    if now + left_s > cutoff_s:
                        return math.inf
                    heappush(others[node] if kind else forward[node], (now, number, task))
                touched.add(node)
            for node in touched:
                if free_at[node] <= now + SAME_TIME_S:
                    queue = others[node]
                    if forward[node] and slots[node] and (not queue or forward[node][0] < queue[0]):
                        queue = forward[node]
                    if not queue:
                        continue
                    _, number, task = heappop(queue)
                    _, kind, duration_s, link_s, left_s = self._steps[number][task]
                    if now + left_s > cutoff_s:
                        return math.inf
                    slots[node] += kind - 1  # FORWARD takes one, BACKWARD gives one back
                    end = now + duration_s
                    free_at[node] = end + (case.gap_s if task else case.gap_first_s)
                    self.done.append(Done(node, number, kind, now, end))
                    if task + 1 == len(self._steps[number]):
                        num_left = num_left - 1
                        latest = max(latest, end)
                        ends[number] = end
                    elif self._lines and self._steps[number][task + 1].node != node:
                        heappush(events, (end, number, ~(task + 1)))
                    else:
                        heappush(events, (end + link_s, number, task + 1))
                if (forward[node] or others[node]) and not wakes[node]:
                    wakes[node] = True
                    heappush(events, (free_at[node], -1 - node, 0))


@dataclass(slots=True)
class _LineTransfer:
    """A running transfer.

    Args:
        lines: the sender's uplink and the receiver's downlink.
        rest_s: time between the end of the transfer and the arrival of the activations.
        left: the share of the payload that is not sent yet.
        speed: the share that is sent per second.
    """

    lines: tuple[int, int]
    rest_s: float
    number: int
    task: int
    left: float = 1.0
    speed: float = 0.0
    end_s: float = math.inf


class _Lines:
    """The uplinks of all nodes, and after them the downlinks of all nodes.

    Args:
        events: the heap of events. Those of payloads and turns are removed from it, and arrivals are added.
    """

    def __init__(self, case: Case, steps: Sequence[tuple[_Step, ...]], events: list[Event]) -> None:
        self._case = case
        self._steps = steps
        self._events = events
        self._speeds = [1.0 / each if each > 0.0 else math.inf for each in (*case.uplink_s, *case.downlink_s)]
        self._transfers: list[_LineTransfer] = []
        self._unsent: list[list[tuple[int, int]]] = [[] for _ in case.uplink_s]
        """For each uplink, the (task, micro-batch) of the payloads that wait, the oldest first."""
        self._has_turn = [False] * case.num_nodes
        self._now = 0.0
        self._first: _LineTransfer | None = None
        """The transfer that ends first."""

    def carry(self) -> None:
        """Begin and end transfers until the next event is one of a node."""
        events = self._events
        while True:
            if self._first is not None and (not events or self._first.end_s <= events[0][0]):
                self._end(self._first)
            elif events and events[0][2] < 0:
                now, number, task = heappop(events)
                if number < 0:
                    self._next_turn(now, -1 - number)
                else:
                    self._queue(now, number, ~task)
            else:
                return

    def _line_s(self, sender: int, receiver: int) -> float:
        return max(self._case.uplink_s[sender], self._case.downlink_s[receiver])

    def _queue(self, now: float, number: int, task: int) -> None:
        sender = self._steps[number][task - 1].node
        receiver = self._steps[number][task].node
        if self._line_s(sender, receiver) > 0.0:
            self._unsent[sender].append((task, number))
            if not self._has_turn[sender]:
                self._next_turn(now, sender)
        else:
            heappush(self._events, (now + self._case.link_s[sender][receiver], number, task))

    def _next_turn(self, now: float, sender: int) -> None:
        case = self._case
        unsent = self._unsent[sender]
        self._has_turn[sender] = bool(unsent)
        if unsent:
            task, number = min(unsent, key=lambda each: each[0])
            unsent.remove((task, number))
            receiver = self._steps[number][task].node
            rest_s = max(case.link_s[sender][receiver] - self._line_s(sender, receiver), 0.0)
            self._advance(now)
            self._transfers.append(_LineTransfer((sender, case.num_nodes + receiver), rest_s, number, task))
            self._share()
            heappush(self._events, (now + TURN_SHARE * case.uplink_s[sender], -1 - sender, -1))

    def _end(self, first: _LineTransfer) -> None:
        self._advance(first.end_s)
        first.left = 0.0  # exactly, despite rounding
        for each in self._transfers:
            if each.left <= NOTHING:
                heappush(self._events, (self._now + each.rest_s, each.number, each.task))
        self._transfers = [each for each in self._transfers if each.left > NOTHING]
        self._share()

    def _advance(self, now: float) -> None:
        for each in self._transfers:
            each.left -= each.speed * (now - self._now)
        self._now = now

    def _share(self) -> None:
        """Compute the speed and the end of every transfer."""
        free = self._speeds.copy()
        waiting = self._transfers
        num = Counter(line for each in waiting for line in each.lines)  # transfers whose speed is not known yet
        while waiting:
            order = [line for each in waiting for line in each.lines]
            narrowest = min(order, key=lambda line: free[line] / num[line])
            speed = free[narrowest] / num[narrowest]
            for each in waiting:
                if narrowest in each.lines:
                    each.speed = speed
                    for line in each.lines:
                        free[line] -= speed
                        num[line] -= 1
            waiting = [each for each in waiting if narrowest not in each.lines]
        for each in self._transfers:
            each.end_s = self._now + each.left / each.speed
        self._first = min(self._transfers, key=lambda each: each.end_s, default=None)
