"""Recognises conversations in records: OpenAI messages, ShareGPT, Alpaca, and prompt with completion.

A record that cannot be converted completely is skipped. With a turn left out, the model would learn an answer to a
question that it has not seen.
"""

from typing import Any

from model.data.documents import Conversation, SourcePlace
from model.data.reading.messages import ROLE_KEYS, from_json, is_trained, to_message, to_tools
from model.data.reading.report import UnusableRecordError

_LIST_COLUMNS = ("messages", "conversations", "conversation")
_PAIRS = (("instruction", "output"), ("instruction", "response"), ("prompt", "completion"), ("prompt", "response"))
_LOOSE_PAIRS = (("question", "answer"), ("question", "response"), ("query", "response"), ("input", "output"))
"""These names occur in other tables too, so a column `text` wins over them."""
CONVERSATION_COLUMNS = frozenset({*_LIST_COLUMNS, *(question for question, _ in _PAIRS + _LOOSE_PAIRS)})


def is_message_list(value: Any) -> bool:
    """Whether a value looks like a list of messages."""
    return isinstance(value, list) and any(isinstance(item, dict) and item.keys() & ROLE_KEYS for item in value[:1])


def conversation_columns(record: dict[str, Any]) -> tuple[str, ...]:
    """The column with the messages, or the columns with question and answer. Empty if the record is no conversation."""
    if CONVERSATION_COLUMNS.isdisjoint(record):
        return ()
    for column in _LIST_COLUMNS:
        value = record.get(column)
        if isinstance(value, list) or (isinstance(value, str) and value.lstrip().startswith("[")):
            return (column,)
    for pair in _PAIRS if record.get("text") else _PAIRS + _LOOSE_PAIRS:
        if all(record.get(column) is not None for column in pair):
            return pair
    return ()


def to_conversation(record: dict[str, Any], columns: tuple[str, ...], place: SourcePlace) -> Conversation:
    """The conversation in the given columns, with the record's system prompt and tools.

    Raises:
        UnusableRecordError: a part of it cannot be converted.
    """
    context: list[Any] = []  # earlier answers inside a prompt are not trained on
    if len(columns) == 1:
        turns = from_json(record[columns[0]], "the messages")
    else:
        context = as_message_list(record[columns[0]]) or []
        turns = [] if context else _history(record) + _question(record, columns[0])
        turns += as_message_list(record[columns[1]]) or [{"role": "assistant", "content": record[columns[1]]}]
    if not isinstance(turns, list) or not turns:
        raise UnusableRecordError("the conversation has no messages")
    messages = [to_message(turn) for turn in context + turns]
    is_answer = [False] * len(context) + list(map(is_trained, turns, messages[len(context) :]))
    system = record.get("system") or record.get("system_prompt")
    if system and messages[0]["role"] != "system":
        messages.insert(0, to_message({"role": "system", "content": system}))
        is_answer.insert(0, False)
    answers = tuple(index for index, flag in enumerate(is_answer) if flag)
    return Conversation(messages, to_tools(record.get("tools") or record.get("functions")), answers, place)


def as_message_list(value: Any) -> list[Any] | None:
    """The messages in a list or in a JSON string. None if the value is something else."""
    if isinstance(value, str) and value.startswith("[") and value[1:40].lstrip().startswith("{"):
        try:
            value = from_json(value, "the messages")
        except UnusableRecordError:
            return None
    return value if is_message_list(value) else None


def _question(record: dict[str, Any], column: str) -> list[Any]:
    """An instruction, and the input or context that it refers to."""
    columns = dict.fromkeys([column, "input", "context"])
    parts = [to_message({"role": "user", "content": record.get(name) or ""})["content"] for name in columns]
    if not any(part.strip() for part in parts):
        raise UnusableRecordError("the question is empty")
    return [{"role": "user", "content": "\n\n".join(part for part in parts if part.strip())}]


def _history(record: dict[str, Any]) -> list[Any]:
    """Alpaca's earlier turns."""
    pairs = from_json(record.get("history") or [], "the history")
    if is_message_list(pairs):
        return list(pairs)
    if not isinstance(pairs, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in pairs):
        raise UnusableRecordError("the history is not a list of [question, answer] pairs")
    return [
        {"role": role, "content": text}
        for pair in pairs
        for role, text in zip(("user", "assistant"), pair, strict=True)
    ]
