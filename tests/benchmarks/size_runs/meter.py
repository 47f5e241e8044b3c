"""Measures the memory, the disk space and the speed of the commands of one machine."""

import contextlib
import subprocess
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Self

import psutil

from tests.benchmarks.results import Figures

_POLL_S = 0.05
_POLLS_PER_SCAN = 20


class MachineMeter:
    """Inside its block, it samples the anonymous memory of the processes in `pids` and of all their children."""

    def __init__(self, *pids: int) -> None:
        self.pids = [*pids]
        self.peak_bytes = 0
        self._seconds = 0.0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop.set()
        self._thread.join()

    def figures(self, folder: Path) -> Figures:
        """Call this after the block. `disk_gb` is that of the folder, in which hard links count once."""
        disk_bytes = 1024 * int(subprocess.check_output(["du", "-skL", folder]).split()[0])
        return {
            "peak_gb": round(self.peak_bytes / 1e9, 2),
            "disk_gb": round(disk_bytes / 1e9, 2),
            "seconds": round(self._seconds),
        }

    def _watch(self) -> None:
        started_s = time.monotonic()
        while not self._stop.is_set():
            processes = process_trees(self.pids)
            for _ in range(_POLLS_PER_SCAN):
                self._stop.wait(_POLL_S)
                self.peak_bytes = max(self.peak_bytes, sum(map(anonymous_bytes, processes)))
        self._seconds = time.monotonic() - started_s


def tokens_per_s(steps: Iterable[Figures]) -> float:
    """The speed between the first and the last of these `step` events."""
    first, *later = steps
    return float(sum(step["tokens"] for step in later) / (later[-1]["t"] - first["t"]))


def process_trees(pids: Iterable[int]) -> list[psutil.Process]:
    """The given processes and all their children."""
    found = []
    for pid in pids:
        with contextlib.suppress(psutil.Error):  # it has ended
            found += [root := psutil.Process(pid), *root.children(recursive=True)]
    return found


def tree_bytes(pid: int) -> int:
    """The anonymous memory of a process and of all its children."""
    return sum(map(anonymous_bytes, process_trees([pid])))


def anonymous_bytes(process: psutil.Process) -> int:
    with contextlib.suppress(psutil.Error):
        memory = process.memory_info()
        return int(memory.rss - memory.shared)
    return 0
