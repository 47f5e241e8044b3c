"""The demo's data: questions and answers for three skills, which are generated and need no download."""

import datetime
import json
import random
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

NUM_TEST_QUESTIONS = 50
"""The number of test questions for each skill."""
_MAX_QUESTIONS = 2000
_SMALL_NUMBERS = (
    *("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve"),
    *("thirteen", "fourteen", "fifteen", "sixteen", "seventeen", "eighteen", "nineteen"),
)
_TENS = "twenty", "thirty", "forty", "fifty", "sixty", "seventy", "eighty", "ninety"
_MONTHS = (
    *("January", "February", "March", "April", "May", "June"),
    *("July", "August", "September", "October", "November", "December"),
)


class Skill(NamedTuple):
    """Answers by their questions. No question of `test` is in `train`."""

    name: str
    train: dict[str, str]
    test: dict[str, str]


def make_skills() -> list[Skill]:
    """The three skills. They are the same in each call."""
    days = [datetime.date(1950, 1, 1) + datetime.timedelta(days) for days in range(36_525)]
    times = [(hour, minute) for hour in range(24) for minute in range(60)]
    return [
        _split("numbers", {f"Spell {number}": number_in_words(number) for number in range(100, 1000)}),
        _split("dates", {f"Date {day}": f"{day.day} {_MONTHS[day.month - 1]} {day.year}" for day in days}),
        _split("times", {f"Time {hour:02}:{minute:02}": time_in_words(hour, minute) for hour, minute in times}),
    ]


def number_in_words(number: int) -> str:
    """The English words for a number from 0 to 999."""
    if number < 20:
        return _SMALL_NUMBERS[number]
    if number < 100:
        tens, ones = divmod(number, 10)
        return _TENS[tens - 2] + (f"-{_SMALL_NUMBERS[ones]}" if ones else "")
    hundreds, rest = divmod(number, 100)
    return f"{_SMALL_NUMBERS[hundreds]} hundred" + (f" and {number_in_words(rest)}" if rest else "")


def time_in_words(hour: int, minute: int) -> str:
    """For example, "three forty pm" for 15:40."""
    minutes = [f"{'oh ' * (minute < 10)}{number_in_words(minute)}"] if minute else []
    return " ".join([number_in_words(hour % 12 or 12), *minutes, "am" if hour < 12 else "pm"])


def write_conversations(file: Path, answers: Iterable[Mapping[str, str]]) -> None:
    """Write each question with its answer as one line of JSON."""
    conversations = (
        [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        for pairs in answers
        for question, answer in pairs.items()
    )
    file.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in conversations))


def _split(name: str, answers: dict[str, str]) -> Skill:
    pairs = random.Random(0).sample([*answers.items()], min(len(answers), _MAX_QUESTIONS))
    return Skill(name, train=dict(pairs[NUM_TEST_QUESTIONS:]), test=dict(pairs[:NUM_TEST_QUESTIONS]))
