"""Measures the CPU time of one node among many on the same event loop."""

import asyncio
import contextvars
import time
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

from protocol.simulated.virtual_time import VirtualTimeLoop
from protocol.wire.transport import Incoming, Stream, Traffic

T = TypeVar("T")

IS_METERED = contextvars.ContextVar("is_metered", default=False)
"""Tasks count if they are created while this is true. They pass it on to the tasks that they create."""


class MeteredLoop(VirtualTimeLoop):
    """Adds up the CPU time of the metered tasks."""

    metered_s = 0.0

    def create_task(self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:  # type: ignore[override]
        return super().create_task(_MeteredCoroutine(coro, self) if IS_METERED.get() else coro, **options)


class _MeteredCoroutine(Coroutine[Any, Any, T]):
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
