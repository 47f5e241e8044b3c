"""The user's options for reading records: the names of columns, the conditions of `--where`, and `--keep-secrets`."""

import math
import operator
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, Self

from model.data.reading.report import quote_name
from protocol.errors import UserError
from protocol.run.manifest import Manifest

_CONDITION = re.compile(r"([^<>=!?]+)(\??)\s*([<>=]=?|!=)([^<>=]+)")
_ORDERINGS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


class FormattedCell(str):
    """A cell's text as Excel shows it, such as "5 %". Conditions and labels use its `value`, such as "0.05"."""

    value: str

    @classmethod
    def of(cls, shown: str, value: str) -> Self:
        cell = cls(shown)
        cell.value = value
        return cell


class ClassName(FormattedCell):
    """The name of a class label, whose `value` is its index. The name is empty if the row has no label."""


def comparable(value: Any) -> float | str:
    """A number or lower-case text, because CSV files have only strings. Booleans are 1 and 0, and a missing value is ""."""
    value = value.value if isinstance(value, FormattedCell) else value
    text = str(value).strip().lower() if isinstance(value, str | int | float) else ""
    if re.fullmatch(r"-?[0-9]{1,40}", text):  # long ids have more digits than a float
        return int(text)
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
    value: int | float | str

    @classmethod
    def parse(cls, text: str) -> Self:
        if not (match := _CONDITION.fullmatch(text.strip())):
            raise UserError(
                f'--where {quote_name(text)} is not one condition; write it in quotes, like --where "rating>=4"'
            )
        value = comparable(match[4].strip(" '\""))
        if value == "":
            raise UserError(
                f"--where {quote_name(text)} has no value; to keep data without one, put ? after the column"
            )
        if match[3] in _ORDERINGS and isinstance(value, str):
            raise UserError(f"--where {quote_name(text)} needs a number after {match[3]}; compare text with = or !=")
        return cls(match[1].strip().lower(), bool(match[2]), match[3], value)

    def value_in(self, *parts: Mapping[str, Any]) -> float | str:
        """The column's value in the first of `parts` that has a number or a text there; otherwise ""."""
        values = (comparable(part[key]) for part in parts for key in part if key.lower() == self.column)
        return next((value for value in values if value != ""), "")

    def problem(self, *parts: Mapping[str, Any]) -> str:
        """The reason for the report if the condition does not hold; otherwise empty."""
        column = quote_name(self.column)
        if (found := self.value_in(*parts)) == "":
            return "" if self.is_optional else f"it has no {column} for --where; to keep it, put ? after that name"
        if self.relation not in _ORDERINGS:
            cells = (part[key] for part in parts for key in part if key.lower() == self.column)
            names = [str(cell) for cell in cells if isinstance(cell, ClassName)]
            by_name = isinstance(self.value, str) and self.value in map(comparable, names)
            holds = (found == self.value or by_name) != (self.relation == "!=")
        elif isinstance(found, str):
            return f"its {column} is not a number, which --where needs"
        else:
            holds = _ORDERINGS[self.relation](found, float(self.value))
        return "" if holds else f"its {column} does not pass --where; to keep it, change that option"


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """Without `answer_column`, the columns are detected in each file.

    Attributes:
        prompt_columns: their values are joined to give the user's message.
        answer_column: has the answers. Without `prompt_columns`, it has plain texts or whole conversations.
        keep_secrets: do not redact keys and credentials (secrets.py).
        reads_pairs: for DPO, read only records with a chosen and a rejected answer, and keep both.
        version: see `DataSpec.reading_version`.
    """

    prompt_columns: tuple[str, ...] = ()
    answer_column: str = ""
    where: tuple[Condition, ...] = ()
    keep_secrets: bool = False
    version: Literal[1, 2] = 2
    reads_pairs: bool = False

    def for_run(self, manifest: Manifest) -> Self:
        """These options with the rules by which the run has begun. Others would change its answers halfway."""
        return replace(self, version=manifest.data.reading_version, reads_pairs=bool(manifest.dpo_beta))

    @property
    def named_columns(self) -> set[str]:
        """The columns of the prompt and the answer, in lower case."""
        return {column.lower() for column in (*self.prompt_columns, self.answer_column) if column}

    @classmethod
    def parse(
        cls,
        *,
        prompt_columns: Sequence[str] | None = None,
        answer_column: str = "",
        where: Sequence[str] | None = None,
        keep_secrets: bool = False,
    ) -> Self:
        """Raises UserError if a condition is not valid, or if the columns cannot be a prompt and its answer."""
        if prompt_columns and not answer_column:
            raise UserError(
                "--prompt-column needs --answer-column; add it, with the column that the model should learn"
            )
        if answer_column in (prompt_columns or ()):
            raise UserError(f"{quote_name(answer_column)} cannot be both the prompt and the answer; name two columns")
        return cls(tuple(prompt_columns or ()), answer_column, tuple(map(Condition.parse, where or ())), keep_secrets)


DEFAULT_READING = ReadOptions()
