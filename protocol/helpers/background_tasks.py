"""A set of background tasks that can be ended together."""

import asyncio
from collections.abc import Coroutine
from typing import Any


class BackgroundTasks(set[asyncio.Task[None]]):
    """Tasks in the background. Each is kept here until it ends, because asyncio keeps only a weak reference."""

    def spawn(self, coro: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task."""
        task = asyncio.get_running_loop().create_task(coro)
        self.add(task)
        task.add_done_callback(self.discard)
        return task

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        for task in self:
            task.cancel()

    async def end(self) -> None:
        """Cancel all tasks and wait until they have ended."""
        while self:
            self.cancel()
            tasks = list(self)
            await asyncio.gather(*tasks, return_exceptions=True)
            self.difference_update(tasks)  # `gather` may return before their callbacks have run
