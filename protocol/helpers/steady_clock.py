"""Unix time that does not jump when the system clock does.

Records expire, and rounds end, by Unix time. A node whose time is minutes away from the others' loses contact with them.
So a jump of the system clock, which the monotonic clock reveals, is not followed at first. A jump back is never followed
without the other nodes. Sleep is no jump, because the monotonic clock here counts it. But a virtual machine such as WSL does not
know that its host has slept. So a jump ahead is followed after a minute, unless the other nodes contradict.
node/swarm/node_clock.py asks them.
"""

import math
import threading
import time
from collections.abc import Callable

from protocol.deadlines import LONG_PATIENCE_S

MAX_STEP_S = 12.0
"""Smaller steps of the system clock are followed at once. Network time makes them to correct a drift."""


def monotonic_with_sleep_s() -> float:
    """Unlike `time.monotonic`, this goes on while the machine sleeps. On macOS, CLOCK_MONOTONIC does."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class SteadyClock:
    """The system clock plus an offset that cancels its jumps. Any thread may read it."""

    def __init__(
        self, *, system: Callable[[], float] = time.time, monotonic: Callable[[], float] = monotonic_with_sleep_s
    ) -> None:
        self.offset_s = 0.0
        """This clock minus the system clock, as of the last `now_s`."""
        self.jumped_s = 0.0
        """The sum of all jumps of the system clock, as of the last `now_s`."""
        self._system = system
        self._monotonic = monotonic
        self._origin_s: float | None = None
        """The system time at monotonic time 0."""
        self._follows_at_s = math.inf
        self._lock = threading.Lock()
        self._awake_at_s = self._max_gap_s = math.inf
        self._slept_s = 0.0

    def now_s(self) -> float:
        """The Unix time."""
        with self._lock:
            system_s = self._system()
            monotonic_s = self._monotonic()
            jump_s = 0.0 if self._origin_s is None else system_s - monotonic_s - self._origin_s
            self._origin_s = system_s - monotonic_s
            if abs(jump_s) > MAX_STEP_S:
                self.jumped_s += jump_s
                offset_s = self.offset_s - jump_s
                self._set_offset(offset_s if abs(offset_s) > MAX_STEP_S else 0.0)
                if jump_s > 0.0 and self.offset_s < 0.0:
                    # A jump ahead is followed after this time, unless `set_offset` is called.
                    self._follows_at_s = monotonic_s + LONG_PATIENCE_S
            if monotonic_s >= self._follows_at_s:
                self._set_offset(0.0)
            return system_s + self.offset_s

    @property
    def has_unconfirmed_jump(self) -> bool:
        """Whether the system clock has jumped ahead, and it is not decided yet whether to follow it."""
        self.now_s()
        return self._follows_at_s < math.inf

    @property
    def slept_s(self) -> float:
        """How much of this clock's time has passed while the process did not run."""
        gap_s = self.now_s() - self._awake_at_s
        return self._slept_s + (gap_s if gap_s > self._max_gap_s else 0.0)

    def note_awake(self, *, max_gap_s: float) -> None:
        """The time until the next call counts as sleep if it exceeds `max_gap_s`. So does a large move ahead."""
        self._slept_s = self.slept_s
        self._awake_at_s = self.now_s()
        self._max_gap_s = max_gap_s

    def count_as_sleep(self, move_s: float) -> None:
        """Count a move back as negative sleep, so that it does not change the round."""
        self._slept_s += move_s
        self._awake_at_s += move_s

    def set_offset(self, offset_s: float) -> None:
        """Stay this far ahead of the system clock from now on."""
        with self._lock:
            self._set_offset(offset_s)

    def _set_offset(self, offset_s: float) -> None:
        self.offset_s = offset_s
        self._follows_at_s = math.inf


PROCESS_CLOCK = SteadyClock()
"""There is one for the whole process, because hivemind reads the time from a global function."""


def unix_time() -> float:
    """The time by which this process dates and judges everything that it shares with other nodes."""
    return PROCESS_CLOCK.now_s()
