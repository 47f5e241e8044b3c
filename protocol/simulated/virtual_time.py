"""An asyncio event loop that runs in virtual time: it skips all waiting."""

import asyncio
import itertools
import selectors
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from typing import Any, Self


class DeadlockError(RuntimeError):
    """All tasks wait for each other and no timer is set."""


class _JumpingSelector(selectors.SelectSelector):
    """Reports real events, but moves the clock instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        events = super().select(0)
        if events or (timeout is not None and timeout <= 0):
            return events
        if timeout is None:
            raise DeadlockError("all tasks wait for each other and no timer is set")
        self.now_s += timeout
        return []


class _NumberedTask[T](asyncio.Task[T]):
    """Sets of these have the same order in every run. The usual hash is an address in memory."""

    _number: int

    def __new__(cls, *args: Any, loop: VirtualTimeLoop, **options: Any) -> Self:
        task = super().__new__(cls)
        task._number = next(loop.task_numbers)
        return task

    def __hash__(self) -> int:
        return self._number


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock starts at zero. When nothing is left to do, the clock jumps to the next timer.

    So a simulated hour takes only as long as its computations, and a program with fixed seeds gives the same result in
    every run. An event loop waits only in its selector. This loop has a selector that moves the clock instead of
    waiting. If there is no timer and nothing else to wait for, the program would hang; a DeadlockError is raised
    instead.

    Work for threads (`asyncio.to_thread`) is done on the loop, and takes no virtual time. Sockets and child processes
    run in real time, so they do not work on this loop.
    """

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        self.task_numbers = itertools.count()
        super().__init__(self._jumping)

    def time(self) -> float:
        """Virtual seconds since the loop was created."""
        return self._jumping.now_s

    def suspend(self, seconds: float) -> None:
        """Let this much time pass in which no task runs, as if the process were stopped."""
        self._jumping.now_s += seconds

    def create_task[T](self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        """Like asyncio's, but the task's hash is the same in every run."""
        return _NumberedTask(coro, loop=self, **options)

    def run_in_executor[T](  # type: ignore[override]  # typeshed describes the same with a TypeVarTuple
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run `func(*args)` on the loop, because threads would end in any order."""

        async def run() -> T:
            return func(*args)

        return self.create_task(run())


def run_virtual[T](coro: Coroutine[Any, Any, T]) -> T:
    """Run `coro` on a new `VirtualTimeLoop`, like `asyncio.run`, and return its result.

    Raises:
        DeadlockError: `coro` can never end, because all tasks wait for each other and no timer is set.
    """
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(coro)
