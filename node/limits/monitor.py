"""Compares the owner's limits with the machine once a second, applies them, and says whether the peer must pause.

For that, it also watches the CPU load of other programs (`OtherLoad`), and counts each month's traffic (`MonthlyTraffic`).
"""

import asyncio
import contextlib
import json
import math
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from pydantic import TypeAdapter

from node.events import EventLog
from node.limits.own_pause import paused_until_s
from node.limits.schedule import is_scheduled
from node.limits.sensors import Sensors
from node.limits.settings import BYTES_PER_MBIT, read_limits, repair_limits
from node.storage.home import Home
from node.units import duration, size
from protocol.errors import UserError
from protocol.helpers.changes import Changes
from protocol.helpers.state_files import load_state, write_state
from protocol.run.records import PauseReason
from protocol.wire.transport import Traffic

POLL_S = 1.0
SLOW_POLLS = 15
"""The traffic count is saved, the limits are copied and the home is measured once in this many polls."""
WIRE_OVERHEAD = 1.06
"""Bytes on the wire per byte of ours: the headers of TCP and IP, encryption and acknowledgements."""
RELAY_QUOTA_FRACTION = 0.5
"""A peer stops relaying when this fraction of its monthly quota is used, so that the rest is left for training."""
BUSY_AFTER_S = 15.0
"""The machine is busy when the mean load over this time is above the limit."""
QUIET_AFTER_S = 120.0
QUIET_FRACTION = 0.75
"""It is quiet again when that mean has stayed below this fraction of the limit for QUIET_AFTER_S."""
_FILE_FORMAT = TypeAdapter(dict[str, int])


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a peer does not train. Other peers learn only the `reason`; the `sentence` is for the owner."""

    reason: PauseReason
    sentence: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RunNeeds:
    """What a run needs at least.

    Attributes:
        disk_bytes: the most disk space that it may use.
        bytes_per_s: the lowest rate, in each direction, at which one exchange ends in time.
        round_s: the length of the rounds that need this rate.
        round_bytes: the traffic of a round. A peer pauses before a round that would exceed its quota.
    """

    disk_bytes: float = 0.0
    bytes_per_s: float = 0.0
    round_s: float = 0.0
    round_bytes: float = 0.0


class LimitsMonitor:
    """The current limits of a home.

    Raises:
        UserError: limits.toml has a mistake. Later mistakes only cause a warning, and the last good limits stay.
    """

    def __init__(self, home: Home, events: EventLog, *, sensors: Sensors | None = None) -> None:
        self.home = home
        self.limits = read_limits(home.limits)
        self.needs = RunNeeds()
        self.pause: Pause | None = None
        """Why the peer must pause, as of the last `poll`."""
        self.polls = Changes()
        self._events = events
        self._sensors = sensors or Sensors()
        self._monthly = MonthlyTraffic(home.traffic)
        self._load = OtherLoad()
        self._traffic = Traffic()
        self._counted_bytes = 0
        self._home_bytes = 0
        self._problem = ""
        self._listener: Callable[[], None] = lambda: None

    @property
    def month_bytes(self) -> int:
        """Traffic in this calendar month, in both directions together."""
        return self._monthly.used_bytes(self._now())

    @property
    def is_out_of_quota(self) -> bool:
        """Whether the next round would exceed the monthly quota."""
        quota_bytes = 1e9 * self.limits.monthly_gb
        return 0 < quota_bytes <= self.month_bytes + WIRE_OVERHEAD * self.needs.round_bytes

    @property
    def allows_relaying(self) -> bool:
        """Whether the peer may carry the traffic of other peers now."""
        quota_bytes = 1e9 * self.limits.monthly_gb
        return self.pause is None and not 0 < RELAY_QUOTA_FRACTION * quota_bytes <= self.month_bytes

    def watch(self, traffic: Traffic) -> None:
        """From now on, count and limit the traffic of this transport instead of the previous one."""
        self.poll()
        self._traffic = traffic
        self._counted_bytes = 0
        self.poll()

    def on_poll(self, listener: Callable[[], None]) -> None:
        """Call `listener` now and after each poll, instead of the previous one."""
        self._listener = listener
        self.poll()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Poll in the background during the block."""
        await self._poll_slowly()
        async with asyncio.TaskGroup() as tasks:
            polling = tasks.create_task(self._keep_polling())
            try:
                yield
            finally:
                polling.cancel()
                self._count_traffic()
                self._monthly.save()

    def poll(self) -> None:
        """Read the files and the sensors, and update the rates and `pause`."""
        self._read_limits()
        limits = self.limits
        self._traffic.upload.bytes_per_s = _bytes_per_s(limits.upload_mbit)
        self._traffic.download.bytes_per_s = _bytes_per_s(limits.download_mbit)
        self._count_traffic()
        left_bytes = (1e9 * limits.monthly_gb or math.inf) - self.month_bytes
        self._traffic.quota_left_bytes = max(left_bytes, 0.0) / WIRE_OVERHEAD
        self._traffic.quota_renewal_s = until_next_month_s(self._now())
        if limits.pause_at_load:
            self._load.add(self._sensors.monotonic_s(), self._sensors.cpu_s(), limit_percent=limits.pause_at_load)
        else:
            self._load = OtherLoad()
        self.pause = self._lasting_pause() or self._passing_pause()
        self._listener()
        self.polls.notify()

    async def _keep_polling(self) -> None:
        while True:
            for _ in range(SLOW_POLLS):
                await asyncio.sleep(POLL_S)
                self.poll()
            repair_limits(self.home.limits)
            await self._poll_slowly()

    async def _poll_slowly(self) -> None:
        self._monthly.save()
        if self.limits.disk_gb:
            self._home_bytes = await asyncio.to_thread(self._sensors.folder_bytes, self.home.root)
        self.poll()

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._sensors.unix_time())

    def _read_limits(self) -> None:
        try:
            limits = read_limits(self.home.limits)
        except UserError as error:
            if str(error) != self._problem:
                text = f"The previous limits stay in force: {error}"
                self._events.warn("limits_unusable", text, until=["limits_changed"], reason=str(error))
            self._problem = str(error)
            return
        if limits != self.limits or self._problem:
            lines = limits.lines()
            self._events.info("limits_changed", f"New limits: {'; '.join(lines) or 'none'}", limits=lines)
        self.limits = limits
        self._problem = ""

    def _count_traffic(self) -> None:
        total = round(WIRE_OVERHEAD * self._traffic.total_bytes)
        self._monthly.add(total - self._counted_bytes, self._now())
        self._counted_bytes = total

    def _lasting_pause(self) -> Pause | None:
        """A pause because the run does not fit the limits. Its sentence names the remedy."""
        limits = self.limits
        if self.is_out_of_quota:
            used = (
                f"another round would exceed this month's {limits.monthly_gb:g} GB ({size(self.month_bytes)} are used)"
            )
            return Pause(
                "quota", f"{used}; offline until next month, or until `llm-node limits --monthly-gb GB` allows more"
            )
        if 0 < 1e9 * limits.disk_gb < self.needs.disk_bytes:
            needed = f"this run may need {size(self.needs.disk_bytes)} of disk space"
            return Pause("disk", f"{needed}; raise the limit with `llm-node limits --disk-gb GB`")
        if 0 < 1e9 * limits.disk_gb < self._home_bytes:
            used = f"the home folder has {size(self._home_bytes)}, more than your limit"
            return Pause(
                "disk", f"{used}; remove runs with `llm-node runs --remove ID`, or use `llm-node limits --disk-gb GB`"
            )
        for direction, mbit in (("upload", limits.upload_mbit), ("download", limits.download_mbit)):
            if _bytes_per_s(mbit) < self.needs.bytes_per_s:
                min_mbit = math.ceil(10 * WIRE_OVERHEAD * self.needs.bytes_per_s / BYTES_PER_MBIT) / 10
                command = f"llm-node limits --{direction}-mbit {min_mbit:g}"
                too_low = f"your {direction} limit is too low for this run's rounds of {duration(self.needs.round_s)}"
                return Pause("rate", f"{too_low}; raise it with `{command}`")
        return None

    def _passing_pause(self) -> Pause | None:
        limits = self.limits
        until_s = paused_until_s(self.home.pause)
        if until_s - self._sensors.unix_time() > 366 * 86_400:
            return Pause("owner", "you asked for it; `llm-node resume` ends the pause")
        if until_s > self._sensors.unix_time():
            return Pause("owner", f"you asked for it, until {datetime.fromtimestamp(until_s):%a %d %b %H:%M}")
        if not is_scheduled(self._now(), limits.hours):
            return Pause("schedule", f"your schedule allows training only {limits.hours}")
        if limits.pause_on_battery and self._sensors.is_on_battery():
            return Pause("battery", "the machine runs on battery")
        if self._load.is_busy:
            return Pause("load", f"other programs have used more than {limits.pause_at_load} % of the CPU")
        return None


def _bytes_per_s(mbit: float) -> float:
    """The rate that our own bytes may have under a limit for the wire."""
    return mbit * BYTES_PER_MBIT / WIRE_OVERHEAD or math.inf


class OtherLoad:
    """Decides whether other programs keep the CPU busy, with hysteresis.

    Pausing and resuming take seconds to minutes. So a short peak does not pause a peer, and a short break does not resume it.
    Keyboard and mouse are not watched, because that does not work reliably on Linux.
    """

    def __init__(self) -> None:
        self.is_busy = False
        self._samples: deque[tuple[float, float, float]] = deque()
        self._loaded_at_s = 0.0
        """When the load was last too high to resume."""

    def add(self, now_s: float, cpu_s: tuple[float, float], *, limit_percent: int) -> None:
        """Update `is_busy` with a result of `Sensors.cpu_s`."""
        samples = self._samples
        samples.append((now_s, *cpu_s))
        while len(samples) > 1 and samples[1][0] <= now_s - BUSY_AFTER_S:
            samples.popleft()
        first_s, others_s, total_s = samples[0]
        if now_s - first_s < BUSY_AFTER_S or cpu_s[1] <= total_s:
            return
        percent = 100 * (cpu_s[0] - others_s) / (cpu_s[1] - total_s)
        if percent >= QUIET_FRACTION * limit_percent:
            self._loaded_at_s = now_s
        self.is_busy = percent > limit_percent or (self.is_busy and now_s - self._loaded_at_s < QUIET_AFTER_S)


class MonthlyTraffic:
    """Bytes sent and received, by month. Other months are kept, so a wrong date for a moment loses no count."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._bytes_by_month: Counter[str] = Counter()
        self._is_saved = True
        with contextlib.suppress(OSError):
            consequence = "this month's traffic is counted from 0 again"
            self._bytes_by_month.update(load_state(path, _FILE_FORMAT.validate_json, consequence=consequence) or {})

    def used_bytes(self, now: datetime) -> int:
        """The traffic of the month of `now`."""
        return self._bytes_by_month[f"{now:%Y-%m}"]

    def add(self, num_bytes: int, now: datetime) -> None:
        """Count more traffic."""
        if num_bytes:
            self._bytes_by_month[f"{now:%Y-%m}"] += num_bytes
            self._is_saved = False

    def save(self) -> None:
        """Write the file. If the disk is full, counting goes on in memory."""
        if not self._is_saved:
            with contextlib.suppress(OSError):
                write_state(self._path, json.dumps(self._bytes_by_month).encode())
                self._is_saved = True


def until_next_month_s(now: datetime) -> float:
    """The time until the quota is renewed; at least a second."""
    next_month = (now.replace(day=28) + timedelta(days=4)).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    return max((next_month - now).total_seconds(), 1.0)
