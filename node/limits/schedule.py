"""The hours and days in which a peer may train, in the machine's local time.

A schedule is a list such as `mon-fri 7-9,22-7, sat,sun 0-24`. Hours apply to the days before them, or else to every day.
A list of only days allows all their hours. Hours after midnight belong to the day on which they began.
"""

import itertools
import re
from datetime import datetime

DAYS = "mon", "tue", "wed", "thu", "fri", "sat", "sun"
_DAY_MINUTES = 24 * 60
_WEEK_MINUTES = 7 * _DAY_MINUTES
_HOURS = re.compile(r"(\d\d?)(?::([0-5]\d))?-(\d\d?)(?::([0-5]\d))?", re.ASCII)
_REMEDY = "write hours like 22:00-07:00, or 9-12,14-18, or 'mon-fri 22-7,sat-sun 0-24', or all"


def parse_schedule(text: str) -> list[range]:
    """The allowed minutes, counted from the start of Monday. Sunday night reaches beyond the week.

    Raises:
        ValueError: the text is not a schedule.
    """
    words = re.split(r"[\s,]+", re.sub(r"\s*-\s*", "-", "0-24" if text == "all" else text.strip().lower()))
    if all(map(_names_days, words)):
        words.append("0-24")
    if _names_days(words[-1]):  # `22-7 mon-fri` must not allow those days in full
        raise ValueError(_REMEDY)
    days = list(range(7))
    spans = []
    for names_days, group in itertools.groupby(words, key=_names_days):
        if names_days:
            days = [day for word in group for day in _parse_days(word)]
        else:
            spans += [_parse_hours(word, day=day) for word in group for day in days]
    return spans


def _names_days(word: str) -> bool:
    return word[:1].isalpha()


def _parse_hours(word: str, *, day: int) -> range:
    if not (found := _HOURS.fullmatch(word)):
        raise ValueError(_REMEDY)
    numbers = [int(digits or 0) for digits in found.groups()]
    start = 60 * numbers[0] + numbers[1]
    end = 60 * numbers[2] + numbers[3]
    if start == end or start >= _DAY_MINUTES or end > _DAY_MINUTES:
        raise ValueError(_REMEDY)
    last_day = day + 1 if end < start else day
    return range(day * _DAY_MINUTES + start, last_day * _DAY_MINUTES + end)


def _parse_days(word: str) -> list[int]:
    """`sat-mon` → [5, 6, 0]."""
    names = word.split("-")
    if len(names) > 2 or not set(names) <= set(DAYS):
        raise ValueError(_REMEDY)
    first = DAYS.index(names[0])
    return [(first + step) % 7 for step in range((DAYS.index(names[-1]) - first) % 7 + 1)]


def is_scheduled(now: datetime, schedule: str) -> bool:
    """Whether the schedule allows training at this time."""
    minute = now.weekday() * _DAY_MINUTES + 60 * now.hour + now.minute
    return any(minute in span or minute + _WEEK_MINUTES in span for span in parse_schedule(schedule))
