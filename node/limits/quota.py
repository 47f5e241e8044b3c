"""Counts a home's traffic in each calendar month. The count is kept in a file, so that it lasts over restarts."""

import contextlib
import json
from collections import Counter
from datetime import datetime, timedelta
from pathlib import Path

from pydantic import TypeAdapter

from protocol.helpers.state_files import load_state, write_state

_FILE_FORMAT = TypeAdapter(dict[str, int])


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
