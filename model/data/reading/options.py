"""The user's options for reading records: `--text-field` and the conditions of `--where`."""

import math
import operator
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from model.data.reading.report import quoted
from protocol.errors import UserError

_CONDITION = re.compile(r"([^<>=!?]+)(\??)\s*([<>=]=?|!=)([^<>=]+)")
_ORDERINGS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def comparable(value: Any) -> float | str:
    """A number or lower-case text, because CSV files have only strings. Booleans are 1 and 0, and a missing value is ""."""
    text = str(value).strip().lower() if isinstance(value, str | int | float) else ""
    try:
        number = float({"true": "1", "false": "0"}.get(text, text))
    except ValueError:
        return text
    return "" if math.isnan(number) else number


@dataclass(frozen=True, slots=True)
class Condition:
    """One `--where`, such as `rating>=4`. An optional one, `rating?>=4`, also holds where the column is missing."""

    column: str
    is_optional: bool
    relation: str
    value: float | str

    @classmethod
    def parse(cls, text: str) -> Self:
        if not (match := _CONDITION.fullmatch(text.strip())):
            raise UserError(
                f'--where {quoted(text)} is not one condition; write it in quotes, like --where "rating>=4"'
            )
        value = comparable(match[4].strip(" '\""))
        if match[3] in _ORDERINGS and isinstance(value, str):
            raise UserError(f"--where {quoted(text)} needs a number after {match[3]}; compare text with = or !=")
        return cls(match[1].strip().lower(), bool(match[2]), match[3], value)

    def holds(self, *parts: Mapping[str, Any]) -> bool:
        """The value comes from the first of `parts` that has one."""
        values = (comparable(part[key]) for part in parts for key in part if key.lower() == self.column)
        if (found := next((value for value in values if value != ""), None)) is None:
            return self.is_optional
        if self.relation in _ORDERINGS:
            return isinstance(found, float) and _ORDERINGS[self.relation](found, float(self.value))
        return (found == self.value) != (self.relation == "!=")


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """`text_field` is the column with the text or the messages; if it is empty, the column is detected in each file."""

    text_field: str = ""
    where: tuple[Condition, ...] = ()

    @classmethod
    def parse(cls, text_field: str, *, where: Sequence[str] | None) -> Self:
        """Raises UserError if a condition is not valid."""
        return cls(text_field, tuple(map(Condition.parse, where or ())))


DEFAULT_READING = ReadOptions()
