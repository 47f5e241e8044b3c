"""Counts what a GPU does. The counters can be in a file, so that a test can read those of another process."""

from __future__ import annotations  # since Python 3.14, a class body has `__annotations__` only with this

import ctypes
import mmap
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, Self


class Meter(ctypes.Structure):
    """The counters of a GPU.

    Attributes:
        allocated_bytes: memory of the tensors that exist.
        reserved_bytes: also includes freed memory, until `empty_cache` is called. Other programs cannot use it.
        peak_bytes: the maximum of `allocated_bytes`.
        foreign_bytes: memory that another program uses. Tests can change it at any time. Unlike on a real GPU, it
            can also take reserved memory, so that a test can make the next allocation fail.
    """

    num_launches: int
    num_syncs: int
    allocated_bytes: int
    reserved_bytes: int
    peak_bytes: int
    foreign_bytes: int
    _fields_ = [(name, ctypes.c_int64) for name in __annotations__]

    @classmethod
    def in_file(cls, path: Path) -> Self:
        """Counters that all processes with this path share. A missing file is created."""
        with path.open("a+b") as file:
            file.truncate(ctypes.sizeof(cls))
            return cls.from_buffer(mmap.mmap(file.fileno(), 0))


@dataclass(frozen=True, slots=True)
class Activity:
    """A kernel launch, a wait for the GPU, or a copy between the GPU and RAM.

    Attributes:
        name: torch's name of the operation without its overload, such as `mm`.
    """

    kind: Literal["launch", "sync", "to_device", "to_host"]
    name: str
    arguments: Sequence[Any] = ()
    result: Any = None


class Recorder:
    """Counts launches and syncs, and passes every activity to the `observers`. Tensors that they keep stay in memory."""

    def __init__(self, meter: Meter) -> None:
        self.meter = meter
        self.observers: list[Callable[[Activity], None]] = []
        self.graph: Any = None
        """The graph that is being captured."""
        self._lock = threading.RLock()

    def record(self, activity: Activity) -> None:
        if self.graph is not None and activity.kind != "launch":
            raise RuntimeError(f"called a synchronizing operation during a capture: {activity.name}")
        with self._lock:
            match activity.kind:
                case "launch":
                    self.meter.num_launches += 1
                case "sync":
                    self.meter.num_syncs += 1
        for observer in self.observers:
            observer(activity)
