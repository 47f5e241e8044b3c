"""The hours and days in which a peer trains."""

from datetime import datetime

import pytest

from node.limits.schedule import is_scheduled


@pytest.mark.parametrize(
    ("hours", "allowed", "not_allowed"),
    [
        ("all", ["21 00:00", "27 23:59"], []),
        ("9-12,14:30-24", ["21 09:00", "21 14:30", "21 23:59"], ["21 08:59", "21 12:00", "21 14:29"]),
        ("Sat, sun", ["26 00:00", "27 23:59"], ["25 23:59", "28 00:00"]),
        ("fri-mon", ["21 12:00", "25 12:00", "27 12:00"], ["22 12:00", "24 12:00"]),
        ("mon-fri 22:00 - 07:00", ["21 22:00", "22 06:59", "26 03:00"], ["21 03:00", "22 07:00", "26 23:00"]),
        ("mon-fri 22-7,sat-sun 0-24", ["21 23:00", "26 12:00", "27 23:59"], ["21 03:00", "23 12:00"]),
        ("tue,sun 9-12,22-7", ["22 10:00", "23 03:00", "27 10:00", "21 03:00"], ["21 10:00", "21 23:00"]),
    ],
)
def test_a_night_belongs_to_the_day_on_which_it_begins(hours: str, allowed: list[str], not_allowed: list[str]) -> None:
    for time in allowed + not_allowed:  # the 21st is a Monday
        now = datetime.fromisoformat(f"2026-12-{time}")
        assert is_scheduled(now, hours) == (time in allowed), time
