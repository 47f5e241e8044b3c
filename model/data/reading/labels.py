"""Recognises answers that the data marks as bad, by a label, a rating or a rank of a record or a message.

Files do not state the scale of their ratings. It is taken to end at 1, 5, 10 or 100, whichever is the first to cover all
ratings so far. Its upper half is good. If there are negative or larger numbers, such as rewards or votes, all above 0 are good.

In data for classification, `label` names the right class, and class 0 is as good as any other. So a label is ignored if it
numbers more than two classes, or if it always equals the answer.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from model.data.reading.preferences import preference_columns
from model.data.reading.report import UnusableFileError, quoted

_WEIGHTS = frozenset({"weight", "loss_weight", "loss_scale", "sample_weight", "train_weight"})
_FLAGS = _WEIGHTS | frozenset({
    "label", "kto_tag", "desirable", "chosen", "is_chosen", "accepted", "is_accepted", "correct", "is_correct", "good",
    "is_good", "liked", "thumbs_up", "feedback", "train", "training", "trainable", "loss", "loss_mask",
    "step_loss_mask", "compute_loss",
})  # fmt: skip
_INVERSE_FLAGS = frozenset({"rejected", "is_rejected", "bad", "is_bad", "thumbs_down", "masked"})
_RATINGS = frozenset({"rating", "score", "overall_score", "reward", "stars", "quality", "helpfulness", "correctness"})
LABEL_KEYS = _FLAGS | _INVERSE_FLAGS | _RATINGS | {"rank"}
_MAY_BE_CLASSES = "label", "correct"
_BAD_WORDS = frozenset({
    "false", "no", "bad", "poor", "very poor", "wrong", "incorrect", "rejected", "undesirable", "dislike", "down",
    "thumbs_down",
})  # fmt: skip
_SCALES = 1, 5, 10, 100


class Labels:
    """Judges the records and messages of one file.

    Args:
        sample: the first of them, from which the scales are guessed.
        classes: fields that are ignored; see `class_columns`.
    """

    def __init__(self, sample: Iterable[Mapping[str, Any]], *, classes: Iterable[str] = ()) -> None:
        self._keys = LABEL_KEYS.difference(classes)
        self._lowest: dict[str, float] = {}
        self._highest: dict[str, float] = {}
        self._worst_accepted: dict[str, float] = {}
        for fields in sample:
            for key in LABEL_KEYS.intersection(fields):
                if (number := _number(fields[key])) is not None:
                    self._note(key, number)

    def why_bad(self, fields: dict[str, Any]) -> str:
        """The reason for the report if a record or message is marked as bad; otherwise empty.

        Raises:
            UnusableFileError: a rating shows that the scale was guessed wrongly, so that bad answers have been accepted.
        """
        keys = self._keys.intersection(fields).difference(preference_columns(fields))
        for key in sorted(keys):
            if problem := self._problem(key, fields[key]):
                return f"{problem}; remove that field to train on all answers"
        return ""

    def _problem(self, key: str, value: Any) -> str:
        word = _word(value)
        number = _number(value)
        if key in _INVERSE_FLAGS:
            is_bad = word in ("true", "yes") or number == 1
        elif number is None:
            is_bad = word in _BAD_WORDS
        elif key in _FLAGS:
            is_bad = number <= 0
        else:
            return self._rating_problem(key, number)
        return f"marked as bad by {quoted(key)}" if is_bad else ""

    def _rating_problem(self, key: str, number: float) -> str:
        self._note(key, number)
        if key == "rank":
            number = -number
            limit = -self._lowest[key] - 1
            problem = f"its 'rank' is not {self._lowest[key]:g}"
        else:
            top = next((top for top in _SCALES if top >= self._highest[key]), 0)
            limit = top / 2 if self._lowest[key] >= 0 else 0
            problem = f"its {quoted(key)} is not above {limit:g}"
        if self._worst_accepted.get(key, math.inf) <= limit:
            raise UnusableFileError(
                f"the first records do not show the scale of {quoted(key)}; replace it by a `label` that is true or false"
            )
        if number <= limit:
            return problem
        self._worst_accepted[key] = min(number, self._worst_accepted.get(key, number))
        return ""

    def _note(self, key: str, number: float) -> None:
        self._lowest[key] = min(number, self._lowest.get(key, number))
        self._highest[key] = max(number, self._highest.get(key, number))


def class_columns(answered: Sequence[tuple[Mapping[str, Any], Any]]) -> list[str]:
    """The columns that look like labels, but name a class. `answered` has the first records, each with its answer."""
    classes = []
    for key in _MAY_BE_CLASSES:
        pairs = [(record[key], answer) for record, answer in answered if record.get(key) is not None]
        numbers = {number for label, _ in pairs if (number := _number(label)) is not None}
        has_class_numbers = all(map(float.is_integer, numbers)) and min(numbers, default=-1) >= 0 and max(numbers) > 1
        if has_class_numbers or (
            pairs and all(_word(label) == _word(answer).rstrip(".") != "" for label, answer in pairs)
        ):
            classes.append(key)
    return classes


def _word(value: Any) -> str:
    return str(value).strip().lower() if isinstance(value, str | int | float) else ""


def has_partial_weight(fields: Mapping[str, Any]) -> bool:
    """Whether a record or message has a weight that the loss mask cannot express."""
    return any(_number(fields[key]) not in (None, 0, 1) for key in _WEIGHTS.intersection(fields))


def is_label(key: str, value: Any) -> bool:
    """Whether `Labels` reads a field. It does not read lists, such as a weight for each token."""
    return key in LABEL_KEYS and not isinstance(value, list | dict)


def _number(value: Any) -> float | None:
    """CSV files have numbers as strings."""
    try:
        number = float(str(value)) if isinstance(value, str | int | float) else math.nan
    except ValueError:
        return None
    return number if math.isfinite(number) else None
