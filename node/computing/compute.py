"""Runs torch in threads of its own, so that the event loop never waits for a computation."""

import asyncio
import concurrent.futures
import contextlib
import ctypes
import functools
import gc
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from protocol.errors import OutOfMemoryError, first_leaf, is_out_of_memory
from protocol.helpers.heap import trim_heap
from protocol.helpers.time_account import TimeAccount, spending

NICENESS = 10
"""Unix niceness of the compute threads. Higher values mean lower priority."""
DUTY_BURST_S = 1.0
"""With a duty cycle, a long step is interrupted this often, so that the machine does not keep heating up and cooling down."""
_FOLLOW_UP_S = 0.01
"""If no new call begins within this time, the compute thread counts as idle."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
"""glibc's numbers for options of `mallopt`."""


class Compute(ABC):
    """Runs blocking functions one after another.

    `timed` takes the steps of training, and `run` does what happens between two steps. `run_beside_steps` keeps its place
    in the order of `run`, but the steps go on meanwhile. `run_in_second_thread` waits for none of these.
    """

    duty = 1.0
    """The fraction of the time in which `timed` may compute, which is how all training runs. Simulations ignore it."""
    uses_spare_ram = True
    """Whether work may take free RAM beyond the memory estimate. Not if the owner has given a limit."""
    _released: asyncio.Event | None = None
    """Exists inside `between_micro_batches`, and is set at its end."""

    @abstractmethod
    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` and return its result. Cancelling this does not stop a function that has started."""

    async def run_beside_steps[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `run`, for a function that reaches the model and its device only through `between_steps`."""
        return await self.run(function, *args, **kwargs)

    @property
    def is_beside_steps(self) -> bool:
        """Whether steps may be running while the caller's function does. Never in simulations."""
        return False

    @property
    def has_work_beside_steps(self) -> bool:
        """Whether a call of `run_beside_steps` has not ended."""
        return False

    def between_steps[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a part of a blocking function between two micro-batches, and wait for its result."""
        return function(*args, **kwargs)

    @functools.cached_property
    def account(self) -> TimeAccount:
        """Where the time goes. Unlabelled work in `timed` counts as `gradients`. In simulations, its clock stands still."""
        return TimeAccount(clock=lambda: 0.0)

    @property
    def is_awaited(self) -> bool:
        """Whether another call of `run` is waiting for the current one, or it is time to rest. True if unknown."""
        return True

    async def wait_for_thread(self) -> None:  # noqa: B027  # simulated calls do not wait for each other
        """Wait until the calls that have been made so far have ended."""

    async def let_others_run(self) -> None:
        """Wait until all calls of `run` have ended, also those that follow them within _FOLLOW_UP_S."""
        await asyncio.sleep(0.0)  # simulated calls do not wait for each other

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        """Like `run`; also returns how many seconds the function took, without the time until it started."""
        started_s = asyncio.get_running_loop().time()
        result = await self.run(function, *args, **kwargs)
        return result, asyncio.get_running_loop().time() - started_s

    async def timed_in_parts[T](self, start: Callable[[Callable[[], bool]], Iterator[T | None]]) -> tuple[T, float]:
        """Like `timed`, for work that can take minutes, and that lets other calls run in between.

        Args:
            start: gets a function `must_pause`. The work yields None soon after that has become true, and at last its result.
        """
        is_cancelled = False
        parts = start(lambda: is_cancelled or self.is_awaited)
        total_s = 0.0
        while True:
            await self.let_others_run()  # otherwise each of several calls in a row would wait for a micro-batch
            while self._released is not None:
                await self._released.wait()
            try:
                result, seconds = await self.timed(next, parts)
            except asyncio.CancelledError:
                is_cancelled = True  # the thread must not begin another part
                raise
            total_s += seconds
            if result is not None:
                return result, total_s

    @contextlib.asynccontextmanager
    async def between_micro_batches(self) -> AsyncIterator[None]:
        """Wait for the part of `timed_in_parts` that is in progress. No further one begins inside the block."""
        await self._wait_for_background()
        released = self._released = asyncio.Event()
        try:
            await self.wait_for_thread()
            yield
        finally:
            self._released = None
            released.set()

    async def _wait_for_background(self) -> None:  # noqa: B027  # simulations have no background
        """Wait for the calls of `run_beside_steps`, while the steps go on."""

    async def run_in_second_thread[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function that takes only milliseconds, without waiting for the functions of `run`. Such calls also run
        one after another."""
        return await self.run(function, *args, **kwargs)


class ThreadCompute(Compute):
    """Runs functions on a thread with low priority, so that the owner's programs and the network code come first."""

    def __init__(self) -> None:
        reuse_freed_memory()
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="compute", initializer=lower_priority)
        self.account = TimeAccount()
        self._executor.submit(self.account.attach)
        self._second = ThreadPoolExecutor(max_workers=1, thread_name_prefix="second", initializer=lower_priority)
        self._background = ThreadPoolExecutor(
            max_workers=1, thread_name_prefix="background", initializer=lower_priority
        )
        self._thread = threading.local()
        self._calls: set[Future[Any]] = set()
        """The calls on the compute thread that have not ended."""
        self._steps: set[Future[Any]] = set()
        """The `timed` calls among them."""
        self._background_calls: set[Future[Any]] = set()
        self._timed_since_s = 0.0
        self._resting = asyncio.Lock()
        self._expects_follow_up = False

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `Compute.run`.

        Raises:
            OutOfMemoryError: memory ran out.
        """
        if self._background_calls:
            return await self._submit_in_background(lambda: self._between_steps(function, *args, **kwargs))
        self._expects_follow_up = True
        return await self._submit(function, *args, **kwargs)

    async def run_beside_steps[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        earlier = self._calls - self._steps

        def call() -> T:
            concurrent.futures.wait(earlier)
            self._thread.is_beside_steps = True
            return function(*args, **kwargs)

        return await self._submit_in_background(call)

    @property
    def is_beside_steps(self) -> bool:
        return getattr(self._thread, "is_beside_steps", False)

    @property
    def has_work_beside_steps(self) -> bool:
        return bool(self._background_calls)

    def between_steps[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        if self.is_beside_steps:
            return self._between_steps(function, *args, **kwargs)
        return function(*args, **kwargs)

    def _between_steps[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _tracked(self._executor.submit(function, *args, **kwargs), self._calls).result()

    async def _submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await _result_of(_tracked(self._executor.submit(function, *args, **kwargs), self._calls))

    async def _submit_in_background[T](self, function: Callable[[], T]) -> T:
        return await _result_of(_tracked(self._background.submit(function), self._background_calls))

    async def _wait_for_background(self) -> None:
        while self._background_calls:
            await asyncio.wrap_future(self._background.submit(int))  # does nothing, but runs last

    @property
    def is_awaited(self) -> bool:
        return len(self._calls) > 1 or (self.duty < 1.0 and time.monotonic() > self._timed_since_s + DUTY_BURST_S)

    async def wait_for_thread(self) -> None:
        await self.run(int)  # does nothing, but runs last

    async def let_others_run(self) -> None:
        while self._calls or self._expects_follow_up:
            self._expects_follow_up = False
            await self._submit(int)  # does nothing, but runs last
            await asyncio.sleep(_FOLLOW_UP_S)

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        """Rests afterwards if `duty` is below 1. The seconds include the rest, so the peer counts as a slower one."""
        # While one stage peer rests, the others must not compute.
        async with self._resting if self.duty < 1.0 else contextlib.nullcontext():
            self._timed_since_s = time.monotonic()
            step = self._executor.submit(_with_seconds, function, *args, **kwargs)
            result, seconds = await _result_of(_tracked(_tracked(step, self._calls), self._steps))
            if (rest_s := seconds * (1.0 / self.duty - 1.0)) > 0.0:
                await asyncio.sleep(rest_s)
        return result, seconds + rest_s

    async def run_in_second_thread[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        loop = asyncio.get_running_loop()
        with _translating_errors():
            return await loop.run_in_executor(self._second, lambda: function(*args, **kwargs))

    def close(self) -> None:
        self._background.shutdown(wait=True, cancel_futures=True)  # first, because it uses the compute thread
        self._executor.shutdown(wait=True, cancel_futures=True)
        self._second.shutdown(wait=True, cancel_futures=True)


def _tracked[T](call: Future[T], running: set[Future[Any]]) -> Future[T]:
    running.add(call)
    call.add_done_callback(running.discard)
    return call


async def _result_of[T](call: Future[T]) -> T:
    with _translating_errors():
        return await asyncio.wrap_future(call)


@contextlib.contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise OutOfMemoryError(
            f"{out_of_memory_cause(error)}; close other programs, or use a machine with more memory"
        ) from None


def out_of_memory_cause(error: BaseException) -> str:
    """What happened, in one line without a remedy. Keep this instead of the error, whose traceback keeps tensors alive."""
    error = first_leaf(error)
    line = str(error).partition("\n")[0]
    if isinstance(error, OutOfMemoryError):
        return line.rpartition("; ")[0] or line
    return f"memory ran out ({line[:200] or 'Python'})"


def reuse_freed_memory() -> None:
    """Let all threads use the memory that one of them has freed. Only for glibc.

    By default each thread has its own heap, so a peer with two training threads needed 1.5 GB instead of 1.1 GB. By default
    glibc also returns large arrays to the system, and allocating them again is slow. We keep up to 2 GB for reuse.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if sys.platform == "linux" else None
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        for max_bytes in (32 << 20, 128 << 20):  # before version 2.35, glibc refuses the second
            mallopt(_M_MMAP_THRESHOLD, max_bytes)
        mallopt(_M_TRIM_THRESHOLD, 2000 << 20)


def release_freed_memory() -> None:
    """Give the memory of a deleted model back to the system: that of the GPUs, and what `reuse_freed_memory` keeps."""
    gc.collect()
    torch = sys.modules["torch"]  # this module is also used without torch
    with contextlib.suppress(RuntimeError):  # after a kernel has crashed, every call to the driver fails
        if (accelerator := torch.accelerator.current_accelerator(check_available=True)) is not None:
            torch.get_device_module(accelerator).empty_cache()  # does nothing if no GPU was used
        if torch.cuda.is_initialized():
            torch.accelerator.empty_host_cache()  # the pinned memory of layer streaming
    trim_heap()


@spending("gradients")
def _with_seconds[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
    started_s = time.perf_counter()
    return function(*args, **kwargs), time.perf_counter() - started_s


def lower_priority() -> None:
    """Lower the priority of this thread, which is only possible on Linux. Torch's threads inherit it."""
    if sys.platform == "linux":
        # 0 is this thread. If the user started the program with a lower priority, it must not be raised.
        os.setpriority(os.PRIO_PROCESS, 0, max(NICENESS, os.getpriority(os.PRIO_PROCESS, 0)))
