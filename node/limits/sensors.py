"""What the limits are compared with: the time, the battery, other programs' load, and the size of the home."""

import contextlib
import os
import time
from pathlib import Path

import psutil

POWER_SUPPLIES = Path("/sys/class/power_supply")


class Sensors:
    """Reads the real machine. Tests replace it."""

    def unix_time(self) -> float:
        return time.time()

    def monotonic_s(self) -> float:
        """A time that goes on evenly when the machine's clock is set."""
        return time.monotonic()

    def is_on_battery(self) -> bool:
        if psutil.LINUX:
            return _is_linux_on_battery()
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False

    def cpu_s(self) -> tuple[float, float]:
        """CPU seconds so far, summed over all cores: those used by other programs, and those that have passed."""
        times = psutil.cpu_times()._asdict()
        total_s = sum(value for name, value in times.items() if not name.startswith("guest"))  # guest is part of user
        unused_s = sum(times.get(name, 0.0) for name in ("idle", "iowait", "steal"))
        own = psutil.Process()
        own_s = 0.0
        for process in (own, *own.children(recursive=True)):
            with contextlib.suppress(psutil.Error):  # it has just ended
                own_s += sum(process.cpu_times()[:4])  # its own time, and that of its children that have ended
        return total_s - unused_s - own_s, total_s

    def folder_bytes(self, folder: Path) -> int:
        """The size of all files below a folder. Hard links to one file count once."""
        sizes: dict[tuple[int, int], int] = {}
        for parent, _, names in os.walk(folder):
            for name in names:
                with contextlib.suppress(OSError):  # it was just deleted
                    status = os.lstat(os.path.join(parent, name))
                    sizes[status.st_dev, status.st_ino] = status.st_size
        return sum(sizes.values())


def _is_linux_on_battery() -> bool:
    """Reads the attributes of the kernel's sysfs-class-power. psutil chooses a battery by its name instead, so it takes that
    of a mouse and misses those of some laptops."""
    supplies = [supply for supply in POWER_SUPPLIES.glob("*") if _attribute(supply, "scope") != "Device"]
    batteries = [supply for supply in supplies if _attribute(supply, "type") == "Battery"]
    chargers = [supply for supply in supplies if supply not in batteries]
    if any(_attribute(charger, "online") in ("1", "2") for charger in chargers):
        return False
    states = {_attribute(battery, "status") for battery in batteries if _attribute(battery, "present") != "0"}
    has_mains = any(_attribute(charger, "type") == "Mains" for charger in chargers)
    return "Discharging" in states or (has_mains and bool(states) and "Charging" not in states)


def _attribute(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text(errors="replace").strip()
    except OSError:  # most attributes are optional, and some drivers have unreadable ones
        return ""
