"""Shares a limited resource, such as open streams, among peers.

Identities cost nothing, so a limit per peer alone protects nothing. But a small fixed part per invitation does not fit an
honest crowd, which shares one too. So an invitation gets a further slot while it holds less than three times the free ones
(the dynamic thresholds of Choudhury and Hahne, 1998). It can use most of an idle node. On a busy node, the largest user is
refused first. No slot is taken away, so an attacker cannot end the work of other peers.

Peers that may have no invitation take no slot. `Guests` limits their streams, and `StrangerTraffic` limits their bytes.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass

from protocol.deadlines import DAY_S, SLOW_REPLY_S
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId

_HELD_PER_FREE = 3
_PUBLIC_FRACTION = 3 / 4
"""All public invitations share this part of the slots."""
MAX_GUESTS = 256
MAX_GUESTS_PER_PEER = 16
DAILY_QUOTA_FRACTION = 0.001
"""The fraction of the remaining quota that strangers may use per day and protocol. With seven protocols, that is about a
fifth of the quota in a month."""
_USUAL_STREAMS = 4
"""A newcomer opens up to this many streams together."""


@dataclass(frozen=True, slots=True)
class Member:
    """What a peer's valid certificate says about it. `invitation` is the invitation's key."""

    invitation: str
    is_trusted: bool


class Slots:
    """Counts the slots in use.

    Args:
        per_peer, in_total: the limits.
    """

    def __init__(self, *, per_peer: int, in_total: int) -> None:
        self.per_peer = per_peer
        self.in_total = in_total
        self._used: Counter[tuple[str, str]] = Counter()

    def take(self, peer: str, member: Member | None) -> bool:
        """Take a slot if one is free for this peer. `member` is None on a transport that checks no certificates."""
        num_free: float = self.in_total - self._used["all", ""]
        if member is not None and not member.is_trusted:
            num_free = min(num_free, _PUBLIC_FRACTION * self.in_total - self._used["public", ""])
        num_held = 0 if member is None else self._used["invitation", member.invitation]
        if self.is_at_peer_limit(peer) or num_held >= _HELD_PER_FREE * num_free:
            return False
        self._used.update(_accounts(peer, member))
        return True

    def release(self, peer: str, member: Member | None) -> None:
        """Undo a successful `take` with the same arguments."""
        for account in _accounts(peer, member):
            self._used[account] -= 1
            if not self._used[account]:
                del self._used[account]

    def is_at_peer_limit(self, peer: str) -> bool:
        """Whether this peer is refused however many slots are free."""
        return self._used["peer", peer] >= self.per_peer


def _accounts(peer: str, member: Member | None) -> list[tuple[str, str]]:
    accounts = [("peer", peer), ("all", "")]
    if member is not None:
        accounts += [("invitation", member.invitation), ("trusted" if member.is_trusted else "public", "")]
    return accounts


class Guests:
    """A group of streams that take no slot, because their peer may have no invitation. Each ends after SLOW_REPLY_S.

    If the group is full, one stream is ended, so that silent streams block no newcomer. It is taken from the peer with the
    most streams. If no peer has more than usual, it is taken from the peer that we have known longest. So an attacker
    cannot push a newcomer out by opening streams again and again.
    """

    def __init__(self) -> None:
        self._streams: dict[PeerId, list[asyncio.Timeout]] = {}
        """The time limit of each stream, through which it can be ended."""
        self._first_came_s = BoundedTable[PeerId, float]()

    @contextlib.asynccontextmanager
    async def visit(self, peer: PeerId) -> AsyncIterator[None]:
        """Count a stream inside the block. Raises TimeoutError if it is ended."""
        self._first_came_s.setdefault(peer, asyncio.get_running_loop().time())
        async with asyncio.timeout(SLOW_REPLY_S) as limit:
            self._streams.setdefault(peer, []).append(limit)
            if len(self._streams[peer]) > MAX_GUESTS_PER_PEER:
                self._end_oldest(peer)
            elif sum(map(len, self._streams.values())) > MAX_GUESTS:
                self._end_oldest(min(self._streams, key=self._eviction_order))
            try:
                yield
            finally:
                self._forget(peer, limit)

    def _eviction_order(self, peer: PeerId) -> tuple[int, float]:
        return -max(len(self._streams[peer]), _USUAL_STREAMS), self._first_came_s.get(peer, -math.inf)

    def _end_oldest(self, peer: PeerId) -> None:
        limit = self._streams[peer][0]
        self._forget(peer, limit)
        expire(limit)

    def _forget(self, peer: PeerId, limit: asyncio.Timeout) -> None:
        if limit in self._streams.get(peer, ()):
            self._streams[peer].remove(limit)
            if not self._streams[peer]:
                del self._streams[peer]


class StrangerTraffic:
    """Counts what strangers have cost today. Each protocol has its own allowance, so status requests cannot stop a join."""

    def __init__(self) -> None:
        self._used_bytes: Counter[str] = Counter()
        self._day_ends_s = -math.inf

    def allows(self, protocol: str, *, quota_left_bytes: float) -> bool:
        """Whether another stream may begin. Without a quota, it always may."""
        if (now_s := asyncio.get_running_loop().time()) >= self._day_ends_s:
            self._day_ends_s = now_s + DAY_S
            self._used_bytes.clear()
        return self._used_bytes[protocol] <= DAILY_QUOTA_FRACTION * quota_left_bytes

    def count(self, protocol: str, num_bytes: int) -> None:
        """Count a stream that has ended."""
        self._used_bytes[protocol] += num_bytes


def expire(limit: asyncio.Timeout) -> None:
    """End the block of a time limit now."""
    if not limit.expired():
        limit.reschedule(asyncio.get_running_loop().time())
