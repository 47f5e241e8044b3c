"""Recognises conversations in records: OpenAI messages, ShareGPT, Alpaca, prompt with completion, and preferences.

A record that cannot be converted completely is skipped. With a turn left out, the model would learn an answer to a
question that it has not seen.
"""

import re
from collections.abc import Iterable
from typing import Any

from model.data.documents import REASONING_KEYS, Conversation, SourcePlace
from model.data.reading.content import as_list, content_text, has_parts, json_text
from model.data.reading.labels import Labels, has_partial_weight
from model.data.reading.messages import (
    as_message_list,
    from_cell,
    from_json,
    is_message_list,
    may_be_text,
    reasoning_of,
    to_message,
    to_tools,
    unread_fields,
)
from model.data.reading.options import ClassName
from model.data.reading.preferences import PREFERENCE_COLUMNS, preference_columns, prompt_and_chosen
from model.data.reading.report import ReadReport, UnusableRecordError, quote_name

_LIST_COLUMNS = ("messages", "conversations", "conversation")
_PAIRS = (("instruction", "output"), ("instruction", "response"), ("prompt", "completion"), ("prompt", "response"))
_LOOSE_PAIRS = (("question", "answer"), ("question", "response"), ("query", "response"), ("input", "output"))
"""These names occur in other tables too, so a column `text` wins over them."""
CONVERSATION_COLUMNS = frozenset(
    {*_LIST_COLUMNS, *PREFERENCE_COLUMNS, *(question for question, _ in _PAIRS + _LOOSE_PAIRS)}
)
PAIR_COLUMNS = frozenset(column for pair in _PAIRS + _LOOSE_PAIRS for column in pair)
MEDIA_COLUMNS = frozenset({"image", "images", "audio", "audios", "video", "videos"})
_SIDE_COLUMNS = frozenset({"system", "system_prompt", "tools", "functions"})
ADDED_TO_QUESTION = "input", "context", "choices", "options"
_QUESTION_COLUMNS = frozenset({*ADDED_TO_QUESTION, "history", *REASONING_KEYS})
NAMED_PAIR = ("--prompt-column", "--answer-column")
BESIDE_NAMED_PAIR = frozenset({*_SIDE_COLUMNS, *REASONING_KEYS})
"""These columns are read even if the user has named the prompt and the answer."""
_CHOICES = re.compile("choices|options|endings|candidates", re.IGNORECASE)
_LETTERED_CHOICE = re.compile("(?:(?:option|choice|answer).?)?([a-j])", re.IGNORECASE)
_PARTIAL_WEIGHT = "its weight counts as 1; use only 0 and 1"


def conversation_columns(record: dict[str, Any]) -> tuple[str, ...]:
    """The column with the messages, or the columns with question and answer, or with a chosen and a rejected answer.

    Empty if the record is no conversation.
    """
    if CONVERSATION_COLUMNS.isdisjoint(record):
        return ()
    if pair := preference_columns(record):
        return pair
    for column in _LIST_COLUMNS:
        value = record.get(column)
        if isinstance(value, list) or (isinstance(value, str) and value.lstrip().startswith("[")):
            return (column,)
    for pair in _PAIRS if record.get("text") else _PAIRS + _LOOSE_PAIRS:
        if all(record.get(column) is not None for column in pair):
            return pair
    return ()


def used_columns(record: dict[str, Any]) -> set[str]:
    """The columns that are read if the record is a conversation; empty if it is none."""
    if not (columns := conversation_columns(record)):
        return set()
    used = {*columns, *_SIDE_COLUMNS}
    if columns[0] in PREFERENCE_COLUMNS:
        used |= CONVERSATION_COLUMNS | _QUESTION_COLUMNS
    elif len(columns) == 2:
        used |= set(REASONING_KEYS) if as_message_list(record[columns[0]]) else _QUESTION_COLUMNS
    return used


def named_pair(record: dict[str, Any], *, prompts: tuple[str, ...], answer: str) -> dict[str, Any]:
    """The values of the columns that the user has named, under the keys `NAMED_PAIR`.

    Raises:
        UnusableRecordError: the prompt is empty or is not text.
    """
    messages = as_message_list(record.get(prompts[0])) if len(prompts) == 1 else None
    return dict(zip(NAMED_PAIR, [messages or _user_turn(record, prompts), record.get(answer)], strict=True))


def last_answer(record: dict[str, Any]) -> Any:
    """The content of the answer's column, or of the last message. The record must be a conversation."""
    value = record[conversation_columns(record)[-1]]
    last = (as_message_list(value) or [None])[-1]
    return last.get("content", last.get("value")) if isinstance(last, dict) else value


def to_conversation(
    record: dict[str, Any], columns: tuple[str, ...], place: SourcePlace, *, labels: Labels, report: ReadReport
) -> Conversation:
    """The conversation in the given columns, with the record's system prompt and tools.

    Args:
        report: is told about answers that are not trained as they are given, and about fields that are not read.

    Raises:
        UnusableRecordError: the record is filtered out or marked as bad, or a part of it cannot be converted.
    """
    if media := sorted(column for column in MEDIA_COLUMNS.intersection(record) if record[column]):
        raise UnusableRecordError(
            f"only text can be trained on; remove {quote_name(media[0])} if the answer does not need it"
        )
    context, turns = _context_and_turns(record, columns)
    if not isinstance(turns, list) or not turns:
        raise UnusableRecordError("the conversation has no messages")
    messages = [to_message(turn) for turn in context + turns]
    new_messages = zip(turns, messages[len(context) :], strict=True)
    labels.check(record, answers=[turn for turn, message in new_messages if message["role"] == "assistant"])
    tools = to_tools(record.get("tools") or record.get("functions"))
    if system := record.get("system") or record.get("system_prompt"):
        first = to_message({"role": "system", "content": system})
        if messages[0]["role"] != "system":
            messages.insert(0, first)
        elif messages[0]["content"] != first["content"]:
            report.repair("of two system prompts, the one among the messages is used; remove the other", place)
    answers = tuple(
        number
        for number, turn in enumerate(turns, len(messages) - len(turns))
        if messages[number]["role"] == "assistant"
        and _is_trained(turn, messages[number], place, labels.why_bad(turn, record=record), report)
    )
    if has_partial_weight(record):
        report.repair(_PARTIAL_WEIGHT, place)
    for turn in context + turns:
        _report_unread_fields(turn, place, labels, report)
    return Conversation(messages, tools, answers, place)


def _context_and_turns(record: dict[str, Any], columns: tuple[str, ...]) -> tuple[list[Any], Any]:
    """The messages of a prompt, whose answers are not trained, and the messages after them."""
    if len(columns) == 1:
        return [], from_json(record[columns[0]], "the messages")
    if columns[0] in PREFERENCE_COLUMNS:
        prompt, turns = prompt_and_chosen(record, columns)
    else:
        prompt = as_message_list(record[columns[0]]) or columns[0]
        _check_is_one_record(*(record[column] for column in columns))
        turns = _answer_turns(record, record[columns[1]])
    return ([], _history(record) + _question(record, prompt) + turns) if isinstance(prompt, str) else (prompt, turns)


def _check_is_one_record(question: Any, answer: Any) -> None:
    if isinstance(question, dict) and isinstance(answer, dict) and "0" in question and "0" in answer:
        raise UnusableRecordError(
            'the file has whole columns instead of records; in pandas, save it with orient="records"'
        )


def _answer_turns(record: dict[str, Any], value: Any) -> list[Any]:
    """The messages in the column of an answer. Any other object or list there is the answer, as JSON."""
    if messages := as_message_list(value) or (is_message_list([value]) and [value]):
        return list(messages)
    if _lacks_label(value):
        raise UnusableRecordError("it has no label, which datasets marks with -1; to train on it, give it one")
    if (texts := _squad_texts(value)) is not None:
        if len(set(texts)) > 1:
            raise UnusableRecordError("the answer is a list of several texts; give one answer in each record")
        value = "".join(texts[:1])
    elif isinstance(value, dict) or (isinstance(value, list) and not has_parts(value, needs_type=True)):
        value = json_text(value)
    steps = (
        json_text(found) for key in REASONING_KEYS if (found := record.get(key)) and isinstance(found, list | dict)
    )
    return [{"role": "assistant", "content": value, "reasoning_content": reasoning_of(record) or next(steps, "")}]


def _lacks_label(value: Any) -> bool:
    if isinstance(value, list | dict):
        return any(map(_lacks_label, value.values() if isinstance(value, dict) else value))
    return isinstance(value, ClassName) and not value


def _squad_texts(value: Any) -> list[str] | None:
    """The alternative answers in SQuAD's format, which has each with its place in the passage; None for other values."""
    if isinstance(value, str) and value.startswith(("{'", "[{'")) and "'answer_start'" in value:
        value = from_cell(value)  # SQuAD as CSV; any other text may be the very answer that is wanted
    spans = as_list(value)
    if not spans or not all(isinstance(span, dict) and _is_squad_span(span) for span in spans):
        return None
    return [content_text(text, role="assistant") for span in spans for text in as_list(span["text"])]


def _is_squad_span(span: dict[str, Any]) -> bool:
    return "answer_start" in span and [key for key in span if not str(key).startswith("answer_")] == ["text"]


def _is_trained(
    turn: dict[str, Any], message: dict[str, Any], place: SourcePlace, why_bad: str, report: ReadReport
) -> bool:
    """Whether the answer that was made from `turn` is trained. Reports what is lost of it."""
    is_empty = not (message["content"].strip() or "tool_calls" in message)
    if reason := why_bad or ("it has no text; fill it in or remove it" if is_empty else ""):
        report.omit_answer(reason, place, is_loss=False)
        return False
    if has_partial_weight(turn):
        report.change_answer(_PARTIAL_WEIGHT, place)
    return True


def _report_unread_fields(turn: dict[str, Any], place: SourcePlace, labels: Labels, report: ReadReport) -> None:
    for key, value in unread_fields(turn).items():
        if not labels.reads(key, value):
            remedy = (
                "move it to content or reasoning_content"
                if may_be_text(value)
                else 'to mask an answer, give it "weight": 0'
            )
            report.ignore_field(f"the field {quote_name(key)} is not read; {remedy}", place)


def _question(record: dict[str, Any], column: str) -> list[Any]:
    """An instruction, and the input, context or choices that it refers to."""
    return _user_turn(record, dict.fromkeys([column, *ADDED_TO_QUESTION]))


def _user_turn(record: dict[str, Any], columns: Iterable[str]) -> list[Any]:
    values = {column: value for column in columns if (value := record.get(column)) or value == 0}
    letters = {column: match[1].upper() for column in values if (match := _LETTERED_CHOICE.fullmatch(column))}
    parts = [
        (f"{letters[column]}: " if column in letters and len(letters) > 1 else "")
        + _prompt_text(from_cell(value) if _CHOICES.search(column) else value)
        for column, value in values.items()
    ]
    if not any(part.strip() for part in parts):
        raise UnusableRecordError("the question is empty")
    return [{"role": "user", "content": "\n\n".join(part for part in parts if part.strip())}]


def _prompt_text(value: Any) -> str:
    """A list gives a line for each item, and an object one for each field. Choices keep their labels, as in "A: red"."""
    if isinstance(value, str):
        return value
    if isinstance(value, dict) and not has_parts(value, needs_type=True):
        if value.keys() == {"label", "text"}:
            labels = value["label"]
            texts = value["text"]
            is_paired = isinstance(labels, list) and isinstance(texts, list) and len(labels) == len(texts)
            pairs = zip(labels, texts, strict=True) if is_paired else [(labels, texts)]
            return "\n".join(f"{label}: {_prompt_text(text)}" for label, text in pairs)
        lines = (f"{key}: {_prompt_text(item)}" for key, item in value.items() if item is not None)
        return _prompt_text(value["text"]) if value.keys() == {"text"} else "\n".join(lines)
    if isinstance(value, list) and not has_parts(value, needs_type=True):
        return "\n".join(_prompt_text(item) for item in value if item is not None)
    return content_text(value, role="user")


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
