"""Lets a task wait until another task has changed something, instead of polling.

A change wakes only the tasks that wait at that moment. So there must be no `await` between checking a condition and
calling `wait`; `until` ensures that. The passing of time is no change: a condition that depends on it needs a timeout.
Unlike asyncio.Condition, this has no lock, so plain functions can notify.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any


class Changes:
    """The changes of some state. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self._next: asyncio.Event | None = None
        """It is made on demand, because no task waits for most changes."""

    def notify(self) -> None:
        """Wake all waiting tasks. They run after the caller's next `await`."""
        if self._next is not None:
            self._next.set()
            self._next = None

    def wait(self, timeout_s: float | None = None) -> Coroutine[None, None, bool]:
        """Wait for the first change after this call, even if the result runs later as a task; or for the timeout."""
        change = self._next_change()
        return change.wait() if timeout_s is None else self.until(change.is_set, timeout_s=timeout_s)

    async def until(self, condition: Callable[[], object], *, timeout_s: float | None = None) -> bool:
        """Check the condition now and after each change, until it holds. Returns False if the timeout comes first."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._next_change().wait()
                return True
        return bool(condition())

    def _next_change(self) -> asyncio.Event:
        if self._next is None:
            self._next = asyncio.Event()
        return self._next

    async def run_unless[T](self, work: Coroutine[Any, Any, T], is_obsolete: Callable[[], bool]) -> T | None:
        """The result of `work`. If `is_obsolete` holds first, `work` is cancelled, and the result is None."""

        async def interrupt() -> None:
            await self.until(is_obsolete)
            scope.reschedule(0.0)

        try:
            async with asyncio.timeout(None) as scope:
                watcher = asyncio.create_task(interrupt())
                try:
                    return await work
                finally:
                    watcher.cancel()
        except TimeoutError:
            if not scope.expired():
                raise
        return None
