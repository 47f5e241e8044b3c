"""Decides which task a stage peer computes next."""

import asyncio
import contextlib
from collections.abc import AsyncIterator


class Scheduler:
    """Gives the CPU to one task at a time, in order of arrival. node/pipeline/planning/simulate.py has the same rule.

    A forward pass takes a slot, which is free again when the micro-batch's backward pass begins. While no slot is free,
    forward passes wait and other tasks overtake them.

    Args:
        slots: most micro-batches that may be between their forward and backward pass at this peer.
    """

    def __init__(self, slots: int) -> None:
        self.free_slots = slots
        self._is_busy = False
        self._waiting: list[tuple[bool, asyncio.Future[None]]] = []
        """For each waiting task: whether it needs a slot, and the future that wakes it."""

    @contextlib.asynccontextmanager
    async def acquire(self, *, takes_slot: bool = False) -> AsyncIterator[None]:
        """Wait for the CPU, and hold it during the block. The slot stays taken afterwards."""
        granted = asyncio.get_running_loop().create_future()
        self._waiting.append((takes_slot, granted))
        self._admit()
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():  # the CPU was assigned just before the cancellation
                self._is_busy = False
                self.free_slots += takes_slot
                self._admit()
            raise
        try:
            yield
        finally:
            self._is_busy = False
            self._admit()

    def free_slot(self) -> None:
        """Free one slot, because a micro-batch leaves or begins its backward pass."""
        self.free_slots += 1
        self._admit()

    def _admit(self) -> None:
        self._waiting = [waiter for waiter in self._waiting if not waiter[1].cancelled()]
        for place, (takes_slot, granted) in enumerate(self._waiting):
            if not self._is_busy and (self.free_slots > 0 or not takes_slot):
                self._is_busy = True
                self.free_slots -= takes_slot
                del self._waiting[place]
                granted.set_result(None)
                return
