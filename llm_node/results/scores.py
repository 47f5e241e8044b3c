"""Scores a model's answers against the expected ones.

A low loss can hide many wrong answers, because most tokens of an answer follow from the ones before them. Text must match
exactly, apart from the white space around it. JSON objects and arrays must have the same value, and each field of the objects
gets a score. If most answers occur several times, they are labels, and each class gets a score.
"""

import math
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from pydantic_core import from_json

from model.data.questions import HeldoutQuestion

_Z = 1.96
"""Standard deviations of a 95 % confidence interval."""


class Proportion(NamedTuple):
    """How many of some answers are correct."""

    num_correct: int
    num_asked: int

    @property
    def value(self) -> float:
        """Between 0 and 1; 0 if there are no answers."""
        return self.num_correct / max(self.num_asked, 1)

    @property
    def interval(self) -> tuple[float, float]:
        """Wilson's 95 % confidence interval, which also holds for a few answers, and if all are correct."""
        total = self.num_asked + _Z**2
        centre = (self.num_correct + _Z**2 / 2) / total
        radius = _Z * math.sqrt(self.num_correct * (1 - self.value) + _Z**2 / 4) / total
        return max(centre - radius, 0.0), min(centre + radius, 1.0)


class ClassScore(NamedTuple):
    """`recall` is of the questions with this label, and `precision` of the model's answers with it."""

    recall: Proportion
    precision: Proportion


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """What the model has written for a question. Its reasoning is never compared."""

    question: HeldoutQuestion
    reasoning: str = ""
    answer: str

    @property
    def expected(self) -> str:
        return self.question.answer or ""

    @cached_property
    def is_correct(self) -> bool:
        return _meaning(self.answer) == _meaning(self.expected)


@dataclass(frozen=True, kw_only=True)
class AnswerScore:
    """The result on some conversations.

    Attributes:
        skipped: for each reason, the number of conversations that were not scored.
    """

    predictions: Sequence[Prediction]
    skipped: Mapping[str, int] = field(default_factory=dict)

    @property
    def accuracy(self) -> Proportion:
        return Proportion(len(self.predictions) - len(self.wrong), len(self.predictions))

    @property
    def wrong(self) -> list[Prediction]:
        return [prediction for prediction in self.predictions if not prediction.is_correct]

    @property
    def num_invalid_json(self) -> int:
        """The answers that should be a JSON object or array, and are not."""
        return sum(is_json(wrong.expected) and not is_json(wrong.answer) for wrong in self.wrong)

    @cached_property
    def fields(self) -> dict[str, Proportion]:
        """The accuracy of each field in the expected JSON objects. A field that is missing, or that the model has added
        where it does not belong, is wrong."""
        correct: Counter[str] = Counter()
        asked: Counter[str] = Counter()
        names: dict[str, object] = {}
        for prediction in self.predictions:
            expected = dict(_fields(_json_value(prediction.expected)))
            found = dict(_fields(_json_value(prediction.answer)))
            names |= expected
            asked.update(expected.keys() | found.keys())
            correct.update(name for name, _ in expected.items() & found.items())
        return {name: Proportion(correct[name], asked[name]) for name in names}

    @cached_property
    def classes(self) -> dict[str, ClassScore]:
        """The score of each label, the commonest first. Empty if the answers are not labels."""
        names = {_meaning(prediction.expected): prediction.expected for prediction in self.predictions}
        expected = Counter(_meaning(prediction.expected) for prediction in self.predictions)
        if 2 * sum(count for count in expected.values() if count > 1) <= expected.total():
            return {}
        given = Counter(_meaning(prediction.answer) for prediction in self.predictions)
        correct = Counter(_meaning(prediction.answer) for prediction in self.predictions if prediction.is_correct)
        return {
            names[label]: ClassScore(Proportion(correct[label], count), Proportion(correct[label], given[label]))
            for label, count in expected.most_common()
        }

    @property
    def baseline(self) -> tuple[str, Proportion] | None:
        """The commonest label, and the accuracy of always giving it. None if the answers are not labels."""
        for label, score in self.classes.items():
            return label, Proportion(score.recall.num_asked, len(self.predictions))
        return None

    @property
    def is_at_baseline(self) -> bool:
        """Whether always giving the commonest label would be at least as accurate."""
        return self.baseline is not None and self.accuracy.num_correct <= self.baseline[1].num_correct


def is_json(answer: str) -> bool:
    """Whether the answer is a JSON object or array."""
    return _json_value(answer) is not None


def _json_value(answer: str) -> object:
    """None unless the answer is an object or an array. Other values are compared as text, because 1.10 may be a version."""
    try:
        value = from_json(answer.encode(errors="replace"), allow_inf_nan=False)  # it limits the depth
    except ValueError:
        return None
    return value if isinstance(value, dict | list) else None


def _meaning(answer: str) -> Hashable:
    value = _json_value(answer)
    return answer if value is None else _comparable(value)


def _comparable(value: object) -> Hashable:
    """Equal for equal JSON values. Python alone would take true for 1."""
    if isinstance(value, dict):
        return frozenset((name, _comparable(inner)) for name, inner in value.items())
    if isinstance(value, list):
        return (*map(_comparable, value),)
    return (bool, value) if isinstance(value, bool) else value


def _fields(value: object, prefix: str = "") -> Iterator[tuple[str, Hashable]]:
    """The fields of an object, with names like `address.city` for nested ones. An array is one field."""
    for name, inner in value.items() if isinstance(value, dict) else ():
        if isinstance(inner, dict) and inner:
            yield from _fields(inner, f"{prefix}{name}.")
        else:
            yield prefix + name, _comparable(inner)
