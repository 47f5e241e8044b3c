"""Lets a task wait until another task has changed something, instead of polling.

A change wakes only the tasks that wait at that moment. So there must be no `await` between checking a condition and
calling `wait`; `until` ensures that. The passing of time is no change: a condition that depends on it needs a timeout.
Unlike asyncio.Condition, this has no lock, so plain functions can notify.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine


class Changes:
    """The changes of some state. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self._next = asyncio.Event()

    def notify(self) -> None:
        """Wake all waiting tasks. They run after the caller's next `await`."""
        self._next.set()
        self._next = asyncio.Event()

    def wait(self, timeout_s: float | None = None) -> Coroutine[None, None, bool]:
        """Wait for the first change after this call, even if the result runs later as a task; or for the timeout."""
        return self.until(self._next.is_set, timeout_s=timeout_s)

    async def until(self, condition: Callable[[], object], *, timeout_s: float | None = None) -> bool:
        """Check the condition now and after each change, until it holds. Returns False if the timeout comes first."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._next.wait()
                return True
        return bool(condition())
