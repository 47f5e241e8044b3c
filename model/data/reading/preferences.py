"""Rewrites a record with a chosen and a rejected answer as a prompt with the chosen answer, or for DPO as a pair."""

import re
from dataclasses import replace
from typing import Any

from model.data.documents import Conversation, Document
from model.data.reading.messages import as_message_list, is_message_list, to_message
from model.data.reading.report import UnusableRecordError

_PAIRS = (
    ("chosen", "rejected"),
    ("chosen_messages", "rejected_messages"),
    ("chosen_response", "rejected_response"),
    ("response_chosen", "response_rejected"),
)
PREFERENCE_COLUMNS = frozenset(column for pair in _PAIRS for column in pair)
NO_PAIR = "--dpo needs records with the columns prompt, chosen and rejected"
_PROMPT_COLUMNS = "prompt", "instruction", "question", "query", "input", "messages", "conversations", "conversation"
_SPEAKER = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant): ?")


def preference_columns(record: dict[str, Any]) -> tuple[str, ...]:
    """The columns with the chosen and the rejected answer; empty if the record has no such pair."""
    for pair in () if PREFERENCE_COLUMNS.isdisjoint(record) else _PAIRS:
        if all(isinstance(record.get(column), str | list | dict) for column in pair):
            return () if str(record[pair[0]]).lower() in ("true", "false") else pair
    return ()


def prompt_and_chosen(record: dict[str, Any], columns: tuple[str, ...]) -> tuple[str | list[Any], list[Any]]:
    """The column with the question or else the messages before the chosen answer, and the messages of that answer.

    Raises:
        UnusableRecordError: the record has no prompt, or prefers neither answer.
    """
    chosen, rejected = (_turns(record[column]) for column in columns)
    if chosen == rejected:
        raise UnusableRecordError("the chosen and the rejected answer are the same; correct the record")
    num_shared = next((number for number, turn in enumerate(chosen) if [turn] != rejected[number : number + 1]), 0)
    if num_shared:  # both are whole conversations
        return chosen[:num_shared], chosen[num_shared:]
    column = next((column for column in _PROMPT_COLUMNS if record.get(column)), None)
    if column is None:
        raise UnusableRecordError("the chosen answer has no prompt; add a column `prompt`")
    return as_message_list(record[column]) or column, chosen


def as_pair(document: Document, record: Any) -> Conversation:
    """The conversation that was read from a record, with its rejected answer. Only its last message is trained.

    Raises:
        UnusableRecordError: the record has no two answers to one prompt.
    """
    if isinstance(document, str) or not (columns := preference_columns(record)):
        raise UnusableRecordError(f"it has no rejected answer; {NO_PAIR}")
    sides = [[*map(to_message, prompt_and_chosen(record, order)[1])] for order in (columns, columns[::-1])]
    if any([message["role"] for message in side] != ["assistant"] for side in sides):
        raise UnusableRecordError("the two conversations must differ only in the last answer; correct the record")
    (chosen,), (rejected,) = sides
    last = len(document.messages) - 1
    if chosen != document.messages[last]:
        raise UnusableRecordError("--dpo finds the answers itself; leave out --prompt-column and --answer-column")
    if last not in document.answers or not (rejected["content"].strip() or "tool_calls" in rejected):
        raise UnusableRecordError("one of the two answers is empty or masked; correct the record")
    return replace(document, answers=(last,), rejected=rejected)


def _turns(value: Any) -> list[Any]:
    if is_message_list([value]):
        return [value]
    if isinstance(value, str) and _SPEAKER.match(value):
        parts = _SPEAKER.split(value)
        return [{"role": role, "content": text} for role, text in zip(parts[1::2], parts[2::2], strict=True)]
    return as_message_list(value) or [{"role": "assistant", "content": value}]
