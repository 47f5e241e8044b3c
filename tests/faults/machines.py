"""Simulated machines, whose processes share one event loop in virtual time.

Every callback of asyncio runs in a context, and a context variable names its process. So the loop skips the callbacks of a
killed process, including its `finally` blocks, and holds back those of a sleeping one. As on Linux, the event loop's time
stands still while a machine sleeps. Its system clock and its `SteadyClock` go on.

`install` patches the standard library for good, so call it only in a process that plays one story (playing.py).
"""

import asyncio
import builtins
import contextvars
import errno
import heapq
import io
import os
import random
import shutil
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from protocol.helpers.steady_clock import PROCESS_CLOCK, SteadyClock
from protocol.simulated.streams import Pipe
from protocol.simulated.virtual_time import VirtualTimeLoop

EPOCH_S = 1.7e9


@dataclass(kw_only=True, eq=False)
class SimulatedMachine:
    """A machine with one home, and the faults that it has now."""

    name: str
    home: Path
    clock_error_s: float = 0.0
    is_disk_full: bool = False
    uplink_bytes_per_s: float | None = None
    """None for the usual speed."""
    asleep_since_s: float | None = None
    slept_s: float = 0.0
    held: list[asyncio.Handle] = field(default_factory=list)
    """The callbacks that have become due during its sleep."""


class SimulatedProcess:
    """One start of a node."""

    def __init__(self, machine: SimulatedMachine, loop: MachineLoop) -> None:
        self.machine = machine
        self.is_killed = False
        self.clock = SteadyClock(
            system=lambda: EPOCH_S + loop.true_s + machine.clock_error_s,
            monotonic=lambda: loop.true_s,  # it counts sleep, like `monotonic_with_sleep_s`
        )

    def call[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a function as a part of this process. So are all tasks that it starts."""
        context = contextvars.Context()
        context.run(PROCESS.set, self)
        return context.run(function, *args)


PROCESS: contextvars.ContextVar[SimulatedProcess | None] = contextvars.ContextVar("process", default=None)
"""None in the code of the network and of the story."""


class MachineLoop(VirtualTimeLoop):
    """Gives each process the time of its machine."""

    _scheduled: list[Any]
    _ready: Any

    def __init__(self) -> None:
        super().__init__()
        self._all_tasks: set[asyncio.Task[Any]] = set()
        """Otherwise the garbage collector would run the `finally` blocks of killed processes."""

    @property
    def true_s(self) -> float:
        """The time since the story began."""
        return self._jumping.now_s

    def time(self) -> float:
        return self._jumping.now_s - _slept_s()

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        return super().call_at(when + _slept_s(), callback, *args, context=context)

    def create_task[T](self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        task = super().create_task(coro, **options)
        self._all_tasks.add(task)
        if hash(task) % 4096 == 0:  # a long story has millions
            self._all_tasks = {old for old in self._all_tasks if not old.done() or old._log_traceback}
        return task

    def failed_tasks(self) -> list[BaseException]:
        """The errors of tasks that no other task has looked at."""
        failed = [task for task in self._all_tasks if task.done() and task._log_traceback]
        return [error for task in failed if (error := task.exception()) is not None]

    def wake(self, machine: SimulatedMachine) -> None:
        """End the sleep of a machine, and postpone its timers by that time."""
        if machine.asleep_since_s is None:
            return
        slept_s = self.true_s - machine.asleep_since_s
        machine.slept_s += slept_s
        machine.asleep_since_s = None
        for handle in machine.held:
            if isinstance(handle, asyncio.TimerHandle):
                handle._scheduled = True  # type: ignore[attr-defined]
                self._scheduled.append(handle)
            else:
                self._ready.append(handle)
        machine.held.clear()
        for timer in self._scheduled:
            if (process := timer._context.get(PROCESS)) is not None and process.machine is machine:
                timer._when += slept_s
        heapq.heapify(self._scheduled)


def _slept_s() -> float:
    return 0.0 if (process := PROCESS.get()) is None else process.machine.slept_s


def patch(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function or method by `wrapper`, which gets the original one before the other arguments."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def replace_everywhere(function: Callable[..., Any], new: Callable[..., Any]) -> None:
    """Replace a function in its own module, and in all that have imported it."""
    for module in list(sys.modules.values()):
        if vars(module).get(function.__name__) is function:
            setattr(module, function.__name__, new)


def install(loop: MachineLoop) -> None:
    """Let callbacks, clocks, disks and random numbers follow the simulation."""
    patch(asyncio.Handle, "_run", _run_if_awake)
    for name in ("_send", "pump"):  # data in flight belongs to no machine
        patch(Pipe, name, _outside_processes)
    for name in ("monotonic", "perf_counter"):
        setattr(time, name, loop.time)
    patch(time, "time", lambda _: EPOCH_S + loop.true_s + (p.machine.clock_error_s if (p := PROCESS.get()) else 0.0))
    patch(PROCESS_CLOCK, "now_s", lambda _: p.clock.now_s() if (p := PROCESS.get()) else time.time())
    dice = random.Random(0)
    patch(os, "urandom", lambda _, num_bytes: dice.randbytes(num_bytes))
    patch(random, "_urandom", lambda _, num_bytes: dice.randbytes(num_bytes))  # the source of `secrets`
    patch(os, "fsync", lambda _, descriptor: None)
    patch(builtins, "open", _open)
    patch(io, "open", _open)
    patch(os, "pwrite", _pwrite)
    patch(shutil, "disk_usage", lambda usage, path: usage(path)._replace(free=4096 if is_disk_full() else 1 << 40))


def _run_if_awake(run: Callable[[Any], None], handle: Any) -> None:
    process = handle._context.get(PROCESS)
    if process is None or not (process.is_killed or process.machine.asleep_since_s is not None):
        run(handle)
    elif not process.is_killed:
        process.machine.held.append(handle)


def _outside_processes(function: Callable[..., None], *args: Any) -> None:
    contextvars.Context().run(function, *args)


def is_disk_full() -> bool:
    """Whether that of the calling process is."""
    return (process := PROCESS.get()) is not None and process.machine.is_disk_full


def _open[T](original: Callable[..., T], file: object, mode: str = "r", *args: Any, **kwargs: Any) -> T:
    if is_disk_full() and set(mode) & set("wax") and not str(file).endswith(".lock"):  # a lock file is empty
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return original(file, mode, *args, **kwargs)


def _pwrite(original: Callable[..., int], *args: Any) -> int:
    if is_disk_full():
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return original(*args)
