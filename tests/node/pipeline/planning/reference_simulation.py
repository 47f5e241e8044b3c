"""simulate.c in plain Python, with exactly equal results. Unlike referee.py, it models uplinks and downlinks."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import pairwise
from typing import NamedTuple

from node.pipeline.passes.forwarder import HOLD_FRACTION
from node.pipeline.planning.problem import Case, Plan
from node.pipeline.planning.simulate import BACKWARD, FORWARD, LOSS, Done, Numbers

SAME_TIME_S = 1e-12
NOTHING = 1e-9
"""A transfer has ended when less than this fraction of its payload is left; rounding can leave a remainder."""

Event = tuple[float, int, int]
"""(time, micro-batch, task): the task arrives at its node. (time, micro-batch, ~task): the payload for that task is
ready. (time, −1 − node, 0): the node is free. (time, −1 − node, −1): a turn on its uplink ends."""


class _Step(NamedTuple):
    """One task of a micro-batch.

    Args:
        link_s: time to send its result to the node of the next task.
    """

    node: int
    kind: int
    duration_s: float
    link_s: float


def reference_iteration(case: Case, plan: Plan, *, ends: Numbers) -> tuple[float, list[Done]]:
    """Like `simulate`. `ends` receives the time at which each micro-batch ended."""
    iteration = _Iteration(case, [_steps_of(case, path) for path in plan.paths])
    return iteration.run(ends) + case.closing_s, iteration.done


def _steps_of(case: Case, path: Sequence[int]) -> tuple[_Step, ...]:
    """The tasks of a micro-batch on this path, in order."""
    nodes = (*path, path[0], *reversed(path))
    kinds = (*[FORWARD] * len(path), LOSS, *[BACKWARD] * len(path))
    factors = (1.0, case.loss_multiplier, case.backward_multiplier)
    links = (*(0.0 if a == b else case.link_s[a][b] for a, b in pairwise(nodes)), 0.0)
    return tuple(
        _Step(node, kind, factors[kind] * case.forward_s[node], link_s)
        for node, kind, link_s in zip(nodes, kinds, links, strict=True)
    )


class _Iteration:
    """One simulated iteration. `steps` are the tasks of every micro-batch."""

    def __init__(self, case: Case, steps: Sequence[tuple[_Step, ...]]) -> None:
        self._case = case
        self._steps = steps
        self._events: list[Event] = [(0.0, number, 0) for number in range(len(steps))]
        self._connections = _Connections(case, steps, self._events) if case.uplink_s else None
        self.done: list[Done] = []

    def run(self, ends: Numbers) -> float:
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
            if self._connections:
                self._connections.carry()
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
                    node, kind, *_ = self._steps[number][task]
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
                    _, kind, duration_s, link_s = self._steps[number][task]
                    slots[node] += kind - 1  # FORWARD takes one, BACKWARD gives one back
                    end = now + duration_s
                    free_at[node] = end + (case.gap_s if task else case.gap_first_s)
                    self.done.append(Done(node, number, kind, now, end))
                    if task + 1 == len(self._steps[number]):
                        num_left = num_left - 1
                        latest = max(latest, end)
                        ends[number] = end
                    elif self._connections and self._steps[number][task + 1].node != node:
                        heappush(events, (end, number, ~(task + 1)))
                    else:
                        heappush(events, (end + link_s, number, task + 1))
                if (forward[node] or others[node]) and not wakes[node]:
                    wakes[node] = True
                    heappush(events, (free_at[node], -1 - node, 0))


@dataclass(slots=True)
class _SharedTransfer:
    """A running transfer.

    Args:
        connections: the sender's uplink and the receiver's downlink.
        rest_s: time between the end of the transfer and the arrival of the activations.
        left: the fraction of the payload that is not sent yet.
        speed: the fraction that is sent per second.
    """

    connections: tuple[int, int]
    rest_s: float
    number: int
    task: int
    left: float = 1.0
    speed: float = 0.0
    end_s: float = math.inf


class _Connections:
    """The uplinks of all nodes, and after them the downlinks of all nodes.

    Args:
        events: the heap of events. Those of payloads and uplinks are removed from it, and arrivals are added.
    """

    def __init__(self, case: Case, steps: Sequence[tuple[_Step, ...]], events: list[Event]) -> None:
        self._case = case
        self._steps = steps
        self._events = events
        self._speeds = [1.0 / each if each > 0.0 else math.inf for each in (*case.uplink_s, *case.downlink_s)]
        self._transfers: list[_SharedTransfer] = []
        self._unsent: list[list[tuple[int, int]]] = [[] for _ in case.uplink_s]
        """For each uplink, the (task, micro-batch) of the payloads that wait, the oldest first."""
        self._is_sending = [False] * case.num_nodes
        self._now = 0.0
        self._first: _SharedTransfer | None = None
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
                    self._send_next(now, -1 - number)
                else:
                    self._queue(now, number, ~task)
            else:
                return

    def _transmit_s(self, sender: int, receiver: int) -> float:
        return max(self._case.uplink_s[sender], self._case.downlink_s[receiver])

    def _queue(self, now: float, number: int, task: int) -> None:
        sender = self._steps[number][task - 1].node
        receiver = self._steps[number][task].node
        if self._transmit_s(sender, receiver) > 0.0:
            self._unsent[sender].append((task, number))
            if not self._is_sending[sender]:
                self._send_next(now, sender)
        else:
            heappush(self._events, (now + self._case.link_s[sender][receiver], number, task))

    def _send_next(self, now: float, sender: int) -> None:
        case = self._case
        unsent = self._unsent[sender]
        self._is_sending[sender] = bool(unsent)
        if unsent:
            task, number = min(unsent, key=lambda each: each[0])
            unsent.remove((task, number))
            receiver = self._steps[number][task].node
            rest_s = max(case.link_s[sender][receiver] - self._transmit_s(sender, receiver), 0.0)
            self._advance(now)
            self._transfers.append(_SharedTransfer((sender, case.num_nodes + receiver), rest_s, number, task))
            self._share()
            heappush(self._events, (now + HOLD_FRACTION * case.uplink_s[sender], -1 - sender, -1))

    def _end(self, first: _SharedTransfer) -> None:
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
        num = Counter(
            connection for each in waiting for connection in each.connections
        )  # transfers whose speed is not known yet
        while waiting:
            order = [connection for each in waiting for connection in each.connections]
            narrowest = min(order, key=lambda connection: free[connection] / num[connection])
            speed = free[narrowest] / num[narrowest]
            for each in waiting:
                if narrowest in each.connections:
                    each.speed = speed
                    for connection in each.connections:
                        free[connection] -= speed
                        num[connection] -= 1
            waiting = [each for each in waiting if narrowest not in each.connections]
        for each in self._transfers:
            each.end_s = self._now + each.left / each.speed
        self._first = min(self._transfers, key=lambda each: each.end_s, default=None)
