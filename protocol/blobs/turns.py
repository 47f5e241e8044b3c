"""Decides which downloader is served next.

A leaf can be passed on only when it is complete. So a node sends to few peers at a time, in short *turns*.
The bootstrap node never waits. The other peers wait in queues, which are served round-robin. Trusted peers have their
own queues, and so has each public invitation: one for each `_Use` that a peer has made of its last turn.

A turn that is overdue continues, but another one begins beside it. So slow downloaders do not leave the uplink idle.
But the uplink itself may be slow, and too many turns would then all time out. So only quick peers can have any number of them.
Only delivered leaves make a peer quick. After an idle turn, its next turn is overdue from the start.

A full queue drops a random request instead of the newest one. Otherwise the first peers could keep all places.
"""

import asyncio
import contextlib
import itertools
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Literal

from protocol.deadlines import REPLY_S
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId
from protocol.wire.transport import Transport

MAX_SLOW_TURNS = 4
"""Turns at a time for each queue of peers that are not quick, including overdue ones. Each peer has one of them."""
_ROUND_TRIPS_S = 1.0
"""Allowed for the messages of a turn."""

_Use = Literal["quick", "slow", "idle", "new"]
"""What a peer has done with its last turn. idle: it has taken nothing, or a few bytes slowly;
new: it has had no turn."""
_Queue = tuple[str, _Use]
"""The group and the `_Use` of some peers."""


@dataclass(eq=False, slots=True, kw_only=True)
class Turn:
    """One peer's request for a turn.

    Args:
        group: the peer's public invitation, or "" if it is trusted.
        is_ready: whether this node has a leaf for the peer. Call `Turns.assign` when that may have changed.
        num_leaves: how many have been sent in this turn. A short one counts as a fraction.
    """

    peer: PeerId
    group: str
    is_first: bool
    is_ready: Callable[[], object]
    num_leaves: float = 0.0
    decided: asyncio.Event = field(default_factory=asyncio.Event)


class Turns:
    """The turns for one kind of blob.

    Args:
        transport: during an exchange of weights, there is only one turn at a time besides that of the bootstrap node.
        max_waiting: for each group.
        leaf_s: the time for one leaf on the run's typical uplink.
    """

    def __init__(self, transport: Transport, *, max_turns: int, max_waiting: int, leaf_s: float) -> None:
        self._traffic = transport.traffic
        self._max_turns = max_turns
        self._max_waiting = max_waiting
        self._overdue_s = _ROUND_TRIPS_S + 2 * max_turns * leaf_s
        self._waiting: list[Turn] = []
        self._running: dict[Turn, _Queue] = {}
        self._overdue: dict[Turn, _Queue] = {}
        self._last_use = BoundedTable[PeerId, _Use](priority_of=lambda peer, _: transport.incoming.priority(peer))
        self._last_served: dict[_Queue, int] = {}
        self._numbers = itertools.count(1)
        self._random = random.Random(0)

    @property
    def is_contended(self) -> bool:
        """Whether there is more than one request. Those of idle peers do not count."""
        return sum(self._queue(turn)[1] != "idle" for turn in (*self._waiting, *self._running, *self._overdue)) > 1

    @contextlib.asynccontextmanager
    async def take(self, turn: Turn) -> AsyncIterator[bool]:
        """Wait up to REPLY_S, and yield whether the turn has begun. It ends with the block."""
        loop = asyncio.get_running_loop()
        self._waiting.append(turn)
        self.assign()
        self._limit_waiting(turn.group)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPLY_S):
                    await turn.decided.wait()
            if turn not in self._running and turn not in self._overdue:
                self._remove(turn)
                yield False
                return
            began_s = loop.time()
            timer = loop.call_later(self._overdue_s, self._note_overdue, turn)
            try:
                yield True
            finally:
                timer.cancel()
                self._last_use[turn.peer] = self._use_of(turn, seconds=loop.time() - began_s)
        finally:
            self._remove(turn)
            loop.call_soon(self.assign)  # so that this peer's next request is considered too

    def _use_of(self, turn: Turn, *, seconds: float) -> _Use:
        if not turn.num_leaves or (turn.num_leaves < 1 / 16 and seconds > _ROUND_TRIPS_S):
            return "idle"
        return "quick" if seconds < math.ceil(turn.num_leaves) * self._overdue_s else "slow"

    def assign(self) -> None:
        """Begin as many turns as are allowed now."""
        for turn in [turn for turn in self._waiting if turn.is_first and turn.is_ready()]:
            self._begin(turn)
        while self._waiting and (num_free := self._num_free()):
            slow = {turn: queue for turn, queue in (self._running | self._overdue).items() if queue[1] != "quick"}
            num_slow = Counter(slow.values())
            # One key must hold neither all turns, nor all those of a queue.
            served = {turn.peer for turn in (*slow, *(self._running if num_free == 1 else ()))}
            allowed = (turn for turn in self._waiting if turn.peer not in served)
            ready = [turn for turn in allowed if turn.is_ready() and num_slow[self._queue(turn)] < MAX_SLOW_TURNS]
            if not ready:
                return
            self._begin(min(ready, key=self._rank))

    def _num_free(self) -> int:
        """The bootstrap node never takes the last turn, because newcomers may be waiting for another blob."""
        max_turns = 1 if self._traffic.num_exchanges else self._max_turns
        return max(max_turns - len(self._running), all(turn.is_first for turn in self._running))

    def _rank(self, turn: Turn) -> tuple[int, int, int, int]:
        """Running turns count first. Otherwise slow peers would hold all turns most of the time."""
        group, use = queue = self._queue(turn)
        of_group = [other_use == "quick" for other, other_use in self._running.values() if other == group]
        num_own = sum(other.peer == turn.peer for other in (*self._running, *self._overdue))
        return len(of_group), of_group.count(use == "quick"), self._last_served.get(queue, 0), num_own

    def _queue(self, turn: Turn) -> _Queue:
        return turn.group, self._last_use.get(turn.peer, "new")

    def _begin(self, turn: Turn) -> None:
        self._remove(turn)
        queue = self._queue(turn)
        (self._overdue if queue[1] == "idle" else self._running)[turn] = queue
        self._last_served[queue] = next(self._numbers)

    def _remove(self, turn: Turn) -> None:
        if turn in self._waiting:
            self._waiting.remove(turn)
        self._running.pop(turn, None)
        self._overdue.pop(turn, None)
        turn.decided.set()

    def _limit_waiting(self, group: str) -> None:
        waiting = [turn for turn in self._waiting if turn.group == group and not turn.is_first]
        if len(waiting) > self._max_waiting:
            per_peer = Counter(turn.peer for turn in waiting)
            per_queue = Counter(map(self._queue, waiting))
            self._random.shuffle(waiting)
            self._remove(max(waiting, key=lambda turn: (per_queue[self._queue(turn)], per_peer[turn.peer])))

    def _note_overdue(self, turn: Turn) -> None:
        if turn in self._running:
            self._overdue[turn] = self._running.pop(turn)
            self._last_use[turn.peer] = "slow"
            self.assign()
