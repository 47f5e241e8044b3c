"""Decides which downloader is served next.

A leaf can be passed on only when it is complete. So a node sends to few peers at a time, in short *turns*.
The bootstrap node never waits. The other peers wait in queues, which are served round-robin. Trusted peers have their
own queues, and so has each public invitation: one for quick peers, one for slow peers, and one for new peers.

A turn that is overdue continues, but another one begins beside it. So slow downloaders do not leave the uplink idle.
But the uplink itself may be slow, and too many turns would then all time out. So only quick peers can have any number of them.

A full queue drops a random request instead of the newest one. Otherwise the first peers could keep all places.
"""

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

from protocol.deadlines import REPLY_S
from protocol.identity import PeerId
from protocol.wire.transport import Traffic

MAX_SLOW_TURNS = 4
"""Turns at a time for each queue of slow or new peers, including overdue ones."""
_ROUND_TRIPS_S = 1.0
"""Allowed for the messages of a turn."""
_MAX_REMEMBERED = 4096

_Queue = tuple[str, bool | None]
"""A group, and whether its peers are quick."""


@dataclass(eq=False, slots=True, kw_only=True)
class Turn:
    """One peer's request for a turn.

    Args:
        group: the peer's public invitation, or "" if it is trusted.
        is_ready: whether this node has a leaf for the peer. Call `Turns.assign` when that may have changed.
        num_leaves: how many are sent in this turn.
    """

    peer: PeerId
    group: str
    is_first: bool
    is_ready: Callable[[], object]
    num_leaves: int = 1
    decided: asyncio.Event = field(default_factory=asyncio.Event)


class Turns:
    """The turns for one kind of blob.

    Args:
        traffic: during an exchange of weights, there is only one turn at a time besides that of the bootstrap node.
        max_waiting: for each group.
        leaf_s: the time for one leaf on the run's typical uplink.
    """

    def __init__(self, traffic: Traffic, *, max_turns: int, max_waiting: int, leaf_s: float) -> None:
        self._traffic = traffic
        self._max_turns = max_turns
        self._max_waiting = max_waiting
        self._overdue_s = _ROUND_TRIPS_S + 2 * max_turns * leaf_s
        self._waiting: list[Turn] = []
        self._running: dict[Turn, _Queue] = {}
        self._overdue: dict[Turn, _Queue] = {}
        self._is_quick: dict[PeerId, bool] = {}
        self._last_served: dict[_Queue, int] = {}
        self._numbers = itertools.count(1)
        self._random = random.Random(0)

    @property
    def is_contended(self) -> bool:
        """Whether more than one peer wants leaves."""
        return len(self._waiting) + len(self._running) + len(self._overdue) > 1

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
            if turn not in self._running:
                self._remove(turn)
                yield False
                return
            began_s = loop.time()
            timer = loop.call_later(self._overdue_s, self._note_overdue, turn)
            try:
                yield True
            finally:
                timer.cancel()
                self._note_speed(turn.peer, is_quick=loop.time() - began_s < turn.num_leaves * self._overdue_s)
        finally:
            self._remove(turn)
            loop.call_soon(self.assign)  # so that this peer's next request is considered too

    def assign(self) -> None:
        """Begin as many turns as are allowed now."""
        for turn in [turn for turn in self._waiting if turn.is_first and turn.is_ready()]:
            self._begin(turn)
        while self._waiting and self._has_room():
            num_slow = Counter(queue for queue in (self._running | self._overdue).values() if not queue[1])
            ready = [turn for turn in self._waiting if turn.is_ready() and num_slow[self._queue(turn)] < MAX_SLOW_TURNS]
            if not ready:
                return
            self._begin(min(ready, key=self._rank))

    def _has_room(self) -> bool:
        """The bootstrap node never takes the last turn, because newcomers may be waiting for another blob."""
        max_turns = 1 if self._traffic.num_exchanges else self._max_turns
        return len(self._running) < max_turns or all(turn.is_first for turn in self._running)

    def _rank(self, turn: Turn) -> tuple[int, int, int]:
        """Running turns count first. Otherwise slow peers would hold all turns most of the time."""
        group, is_quick = queue = self._queue(turn)
        of_group = [bool(speed) for other, speed in self._running.values() if other == group]
        return len(of_group), of_group.count(bool(is_quick)), self._last_served.get(queue, 0)

    def _queue(self, turn: Turn) -> _Queue:
        return turn.group, self._is_quick.get(turn.peer)

    def _begin(self, turn: Turn) -> None:
        self._remove(turn)
        self._running[turn] = self._queue(turn)
        self._last_served[self._queue(turn)] = next(self._numbers)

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
        self._overdue[turn] = self._running.pop(turn)
        self._note_speed(turn.peer, is_quick=False)
        self.assign()

    def _note_speed(self, peer: PeerId, *, is_quick: bool) -> None:
        self._is_quick.pop(peer, None)
        self._is_quick[peer] = is_quick
        if len(self._is_quick) > _MAX_REMEMBERED:
            del self._is_quick[next(iter(self._is_quick))]
