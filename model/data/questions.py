"""The held-out conversations as messages, so that checks can prompt a model as its users will (prompting.py).

They are stored as JSON, with one line for each conversation up to its first trained answer. Every peer can read
them, so they have only what the held-out tokens show too.
"""

import contextlib
import json
from collections.abc import Iterable
from typing import Any, NamedTuple

from pydantic import BaseModel, Field, ValidationError

from model.data.chat_template import Message
from model.data.reasoning import reasoning_and_content

MAX_QUESTIONS_BYTES = 1 << 20


class HeldoutQuestion(NamedTuple):
    """The messages before an answer, and that answer. `answer` is None for a tool call."""

    messages: list[Message]
    tools: list[dict[str, Any]] | None
    reasoning: str
    answer: str | None


class _StoredMessage(BaseModel, extra="allow"):
    role: str
    content: str
    reasoning_content: str = ""


class _StoredQuestion(BaseModel):
    messages: list[_StoredMessage] = Field(min_length=2)
    tools: list[dict[str, Any]] | None


def question_line(messages: list[Message], tools: list[dict[str, Any]] | None) -> bytes:
    """The stored form of messages that end with an answer; empty if there are none."""
    if not messages:
        return b""
    question = {"messages": messages, "tools": tools}
    return json.dumps(question, ensure_ascii=False).encode(errors="replace") + b"\n"


def join_questions(lines: Iterable[bytes]) -> bytes:
    """As many of these lines as fit into MAX_QUESTIONS_BYTES."""
    joined = bytearray()
    for line in lines:
        if len(joined) + len(line) <= MAX_QUESTIONS_BYTES:
            joined += line
    return bytes(joined)


def read_questions(data: bytes) -> list[HeldoutQuestion]:
    """The questions in stored lines. Those may come from the organiser, so lines of another form are left out."""
    questions = []
    for line in data.splitlines():
        with contextlib.suppress(ValidationError):
            stored = _StoredQuestion.model_validate_json(line)
            *messages, last = (message.model_dump(exclude_unset=True) for message in stored.messages)
            reasoning, answer = reasoning_and_content(last)
            expected = None if last.get("tool_calls") else answer.strip()
            questions.append(HeldoutQuestion([*messages], stored.tools, reasoning, expected))
    return questions
