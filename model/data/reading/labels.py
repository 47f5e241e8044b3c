"""Leaves out the answers that fail a condition of `--where`, or that the data clearly marks as bad.

Files do not state the scale of a rating, and a `label` of 0 may name a class. So such fields exclude
nothing by themselves. Instead, the report shows how to filter by them.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from model.data.reading.options import Condition, comparable
from model.data.reading.preferences import preference_columns
from model.data.reading.report import ReadReport, UnusableRecordError, quote_name

_WEIGHTS = frozenset({"weight", "loss_weight", "loss_scale", "sample_weight", "train_weight"})
_FLAGS = _WEIGHTS | {
    "kto_tag", "desirable", "is_chosen", "is_accepted", "is_correct", "is_good", "train", "training", "trainable", "loss",
    "loss_mask", "step_loss_mask", "compute_loss",
}  # fmt: skip
_BOOLEAN_FLAGS = frozenset({"label", "correct", "chosen", "accepted", "good", "liked", "thumbs_up", "feedback"})
"""Only true and false are clear. A number may be a class, an index or a count."""
_INVERSE_FLAGS = frozenset({"rejected", "is_rejected", "bad", "is_bad", "thumbs_down", "masked"})
_RATINGS = frozenset({"rating", "score", "overall_score", "reward", "stars", "quality", "helpfulness", "correctness"})
LABEL_KEYS = _FLAGS | _BOOLEAN_FLAGS | _INVERSE_FLAGS | _RATINGS | {"rank"}


class Labels:
    """Judges the records and messages of the file `name`. The flags in `classes` exclude nothing."""

    def __init__(self, name: str, *, where: Sequence[Condition], classes: Sequence[str], report: ReadReport) -> None:
        self._name = name
        self._where = where
        self._report = report
        filtered = {condition.column for condition in where}
        self._ignored = filtered.union(classes)
        self._hinted = filtered
        self._idle = set(where)
        """The conditions that have excluded nothing so far."""

    def check(self, record: dict[str, Any], *, answers: Sequence[dict[str, Any]] | None) -> None:
        """Raises UnusableRecordError if the whole record is left out. `answers` is None for a plain text."""
        if all(reasons := [self._why_filtered(record, answer) for answer in answers or [{}]]):
            raise UnusableRecordError(reasons[0])
        if reason := self._why_marked(record, is_answer=answers is not None):
            raise UnusableRecordError(reason)

    def why_bad(self, answer: dict[str, Any], *, record: dict[str, Any]) -> str:
        """The reason for the report if a message of the record is not trained; otherwise empty."""
        return self._why_filtered(record, answer) or self._why_marked(answer, is_answer=True)

    def reads(self, key: str, value: Any) -> bool:
        """Whether a field is read. Lists, such as a weight for each token, are not."""
        return (key in LABEL_KEYS or key.lower() in self._ignored) and not isinstance(value, list | dict)

    def note_idle_conditions(self) -> None:
        """Call this after the last record. A misspelt condition would otherwise pass unnoticed."""
        for column in sorted({condition.column for condition in self._idle}):
            hint = "it compares one plain column with one value, and reads no lists or nested fields"
            self._report.note(f"--where has excluded nothing by {quote_name(column)}; {hint}", self._name)

    def _why_filtered(self, *parts: dict[str, Any]) -> str:
        if not self._where:
            return ""
        problems = {condition: problem for condition in self._where if (problem := condition.problem(*parts))}
        self._idle -= problems.keys()
        return next(iter(problems.values()), "")

    def _why_marked(self, fields: dict[str, Any], *, is_answer: bool) -> str:
        for key in sorted(key for key in fields if key.lower() in LABEL_KEYS and key not in preference_columns(fields)):
            name = key.lower()
            is_bad = _is_bad(name, fields[key]) if is_answer and name not in self._ignored else None
            if is_bad:
                return f"marked as bad by {quote_name(key)}; remove that field to train on all answers"
            if is_bad is None and name not in self._hinted and comparable(fields[key]) != "":
                self._hinted.add(name)
                option = f'--where "{key}{">=NUMBER" if name in _RATINGS else "=VALUE"}"'
                hint = f"records are used whatever their {quote_name(key)} is; to keep only good ones, add {option}"
                self._report.note(hint, self._name)
        return ""


def _is_bad(key: str, value: Any) -> bool | None:
    """None if the field has no clear meaning."""
    if isinstance(number := comparable(value), str):
        return None
    if key in _INVERSE_FLAGS and number in (0, 1):
        return number == 1
    is_boolean = str(value).strip().lower() in ("true", "false")
    return number <= 0 if key in _FLAGS or (key in _BOOLEAN_FLAGS and is_boolean) else None


def class_columns(answered: Sequence[tuple[Mapping[str, Any], Any]]) -> list[str]:
    """The flags that only repeat the answer, as in true-or-false questions. `answered` has records with their answers."""
    pairs = [(record, comparable(text.rstrip(".") if isinstance(text, str) else text)) for record, text in answered]
    return [
        key for key in _BOOLEAN_FLAGS if pairs and all(comparable(row.get(key)) == text != "" for row, text in pairs)
    ]


def has_partial_weight(fields: Mapping[str, Any]) -> bool:
    """Whether a record or message has a weight that the loss mask cannot express."""
    return any(comparable(fields[key]) not in ("", 0, 1) for key in _WEIGHTS.intersection(fields))
