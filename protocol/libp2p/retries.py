"""Exponential backoff for attempts with other peers."""

import asyncio

from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId


class Retries:
    """When each peer may be tried again. The pause doubles each time, from `first_s` to `last_s`."""

    def __init__(self, *, first_s: float, last_s: float) -> None:
        self._first_s = first_s
        self._last_s = last_s
        self._pauses = BoundedTable[PeerId, tuple[float, float]]()
        """The length of each peer's pause, and the loop time at which it ends."""

    def is_due(self, peer: PeerId) -> bool:
        """Whether `peer` may be tried now."""
        return peer not in self._pauses or asyncio.get_running_loop().time() >= self._pauses[peer][1]

    def has_failed(self, peer: PeerId) -> bool:
        """Whether the last attempt with `peer` has failed."""
        return peer in self._pauses

    def postpone(self, peer: PeerId) -> None:
        """Begin the next pause."""
        earlier = self._pauses.get(peer)
        pause_s = self._first_s if earlier is None else min(2.0 * earlier[0], self._last_s)
        self._pauses[peer] = pause_s, asyncio.get_running_loop().time() + pause_s

    def forget(self, peer: PeerId) -> None:
        """End the pause, and begin with `first_s` next time."""
        self._pauses.pop(peer, None)
