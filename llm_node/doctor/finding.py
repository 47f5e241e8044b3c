"""The result of one check."""

from dataclasses import dataclass
from typing import Literal, Self

Level = Literal["ok", "warning", "failure"]
"""With a warning, a peer can train, but not as well as it could, or not now. With a failure, it cannot take part."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of `llm-node doctor`. Every warning and every failure has a remedy."""

    check: str
    level: Level
    text: str
    remedy: str = ""

    @classmethod
    def of_problem(cls, check: str, level: Level, problem: object) -> Self:
        """The finding for a `UserError` or a sentence of the same form: the cause, a semicolon, the remedy."""
        cause, _, remedy = str(problem).partition("; ")
        return cls(check, level, cause, remedy or "see docs/guides/troubleshooting.md")
