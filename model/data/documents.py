"""What reading produces: texts and conversations."""

from dataclasses import dataclass
from typing import Any

REASONING_KEYS = "reasoning_content", "thinking", "reasoning"
"""Names that datasets and chat templates use for the reasoning of an answer. A `Conversation` uses the first."""


@dataclass(frozen=True, slots=True)
class SourcePlace:
    """Where a record is in its source.

    Attributes:
        line: counts from 1. In parquet files, JSON arrays and Hub datasets, it is the number of the record. 0 stands
            for the whole file.
    """

    file: str
    line: int = 0

    def __str__(self) -> str:
        return f"{self.file} line {self.line}" if self.line else self.file


@dataclass(frozen=True, slots=True)
class Conversation:
    """A conversation in the form that `apply_chat_template` of `transformers` takes.

    Attributes:
        messages: each has a `role` (system, user, assistant or tool) and a string as `content`. The `arguments` of
            tool calls are dictionaries.
        answers: indexes of the assistant's messages that are trained on.
        rejected: for DPO, the answer to which the last message is preferred.
    """

    messages: list[dict[str, Any]]
    tools: list[dict[str, Any]] | None
    answers: tuple[int, ...]
    place: SourcePlace
    rejected: dict[str, Any] | None = None

    @property
    def system_prompt(self) -> str | None:
        """None if the first message has another role."""
        return self.messages[0]["content"] if self.messages[0]["role"] == "system" else None


Document = str | Conversation


def plain_text(document: Document) -> str:
    """For a conversation, about the text that the simple chat template writes."""
    if isinstance(document, str):
        return document
    messages = [*document.messages, document.rejected] if document.rejected else document.messages
    return "".join(f"### {message['role'].capitalize()}:\n{message['content']}\n\n" for message in messages)
