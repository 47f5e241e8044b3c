"""The hours and days in which a peer may train, in the machine's local time."""

import re
from datetime import datetime

DAYS = "mon", "tue", "wed", "thu", "fri", "sat", "sun"
_DAY_MINUTES = 24 * 60
_HOURS = re.compile(r"(\d\d?)(?::([0-5]\d))?-(\d\d?)(?::([0-5]\d))?", re.ASCII)


def parse_hours(text: str) -> list[tuple[int, int]]:
    """`22-7:30,12-13` → [(1320, 450), (720, 780)], in minutes after midnight.

    Raises:
        ValueError: the text is not of this form.
    """
    spans = []
    for part in ("0-24" if text == "all" else text).replace(" ", "").split(","):
        found = _HOURS.fullmatch(part)
        numbers = [int(digits or 0) for digits in found.groups()] if found else [0] * 4
        start = 60 * numbers[0] + numbers[1]
        end = 60 * numbers[2] + numbers[3]
        if start == end or start >= _DAY_MINUTES or end > _DAY_MINUTES:
            raise ValueError("write hours like 22:00-07:00 or 9-12,14-18, or all")
        spans.append((start, end))
    return spans


def parse_days(text: str) -> set[int]:
    """`fri-sun,wed` → {4, 5, 6, 2}. Monday is 0.

    Raises:
        ValueError: the text is not of this form.
    """
    days: set[int] = set()
    for part in ("mon-sun" if text == "all" else text).lower().replace(" ", "").split(","):
        names = part.split("-")
        if len(names) > 2 or not set(names) <= set(DAYS):
            raise ValueError("write days like mon-fri or sat,sun, or all")
        first = DAYS.index(names[0])
        days.update((first + step) % 7 for step in range((DAYS.index(names[-1]) - first) % 7 + 1))
    return days


def is_scheduled(now: datetime, *, hours: str, days: str) -> bool:
    """Whether `now` is within the hours on one of the days. Hours after midnight belong to the day on which they began."""
    minute = 60 * now.hour + now.minute
    allowed = parse_days(days)
    today = now.weekday() in allowed
    yesterday = (now.weekday() - 1) % 7 in allowed
    return any(
        today and start <= minute < end if start < end else (today and minute >= start) or (yesterday and minute < end)
        for start, end in parse_hours(hours)
    )
