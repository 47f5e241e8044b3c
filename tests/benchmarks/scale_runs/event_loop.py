"""An event loop for hundreds of nodes, which measures the CPU time of one of them."""

import asyncio
import contextvars
import heapq
import itertools
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any

from protocol.simulated.virtual_time import VirtualTimeLoop
from protocol.wire.transport import Incoming, Stream, Traffic

IS_METERED = contextvars.ContextVar("is_metered", default=False)
"""Tasks count if they are created while this is true. They pass it on to the tasks that they create."""


class MeteredLoop(VirtualTimeLoop):
    """Adds up the CPU time of the metered tasks.

    It also replaces asyncio's private `_run_once`, whose system call and timer comparisons took a tenth of the time.
    """

    _ready: deque[asyncio.Handle]

    def __init__(self) -> None:
        super().__init__()
        self.metered_s = 0.0
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timer_numbers = itertools.count()

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._timer_numbers), timer))
        return timer

    def _run_once(self) -> None:
        ready = self._ready
        timers = self._timers
        while timers and (not ready or timers[0][0] <= self._jumping.now_s):
            due_s, _, timer = heapq.heappop(timers)
            if not timer.cancelled():
                self._jumping.now_s = max(self._jumping.now_s, due_s)
                ready.append(timer)
        assert ready, "all tasks wait for each other and no timer is set"
        for _ in range(len(ready)):
            if not (handle := ready.popleft()).cancelled():
                handle._run()

    def create_task[T](self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        return super().create_task(_MeteredCoroutine(coro, self) if IS_METERED.get() else coro, **options)


class _MeteredCoroutine[T](Coroutine[Any, Any, T]):
    def __init__(self, inner: Coroutine[Any, Any, T], loop: MeteredLoop) -> None:
        self._inner = inner
        self._loop = loop

    def send(self, value: object) -> Any:
        started_s = time.thread_time()
        try:
            return self._inner.send(value)
        finally:
            self._loop.metered_s += time.thread_time() - started_s

    def throw(self, *error: Any) -> Any:
        started_s = time.thread_time()
        try:
            return self._inner.throw(*error)
        finally:
            self._loop.metered_s += time.thread_time() - started_s

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self._inner.__await__()


class OwnIncoming(Incoming):
    """Starts handlers in the context of their own node. On a simulated network, they would get the caller's."""

    def __init__(self, traffic: Traffic) -> None:
        super().__init__(traffic)
        self._context = contextvars.copy_context()

    def accept(self, protocol: str, stream: Stream) -> asyncio.Task[None]:
        return self._context.run(super().accept, protocol, stream)
