"""Turns the content of a message into text. An object or a list is data, and is written whole as JSON.

The exception is the list of parts in which chat APIs send a message. Data can have the same keys, as in
`[{"type": "PERSON", "text": "Ann"}]`. So an item is a part only if both its type and its other keys are those of a part.
"""

import json
from typing import Any

from model.data.documents import REASONING_KEYS
from model.data.reading.report import UnusableRecordError, quote_name

CONTENT_KEYS = ("content", "value", "text")
TEXT_PARTS = ("text", "input_text", "output_text")
REASONING_PARTS = (*REASONING_KEYS, "reasoning_text", "think")
CALL_PARTS = ("tool_call", "tool_use", "function_call")
REASONING_TEXT_KEYS = (*CONTENT_KEYS, *REASONING_PARTS, "summary")
_OTHER_PARTS = (
    "image", "image_url", "input_image", "audio", "audio_url", "input_audio", "video", "video_url", "input_file",
    "tool_result", "redacted_thinking", "refusal",
)  # fmt: skip
_PART_METADATA = frozenset({
    "type", "id", "index", "status", "annotations", "citations", "logprobs", "cache_control", "signature",
    "encrypted_content", "closed", "weight", "loss_weight",
})  # fmt: skip
_JSON_REMEDY = "if the content is data, write it as a string of JSON"


def json_text(value: Any) -> str:
    """A value as JSON in one line. Its keys keep their order, and its letters are not escaped."""
    return json.dumps(value, ensure_ascii=False, default=scalar_text)


def scalar_text(value: Any) -> str:
    """A value that JSON lacks, such as a date or a decimal number. Arrow gives a date the time 00:00:00."""
    if isinstance(value, bytes):
        raise UnusableRecordError("a message has binary data; only text can be trained on")
    return str(value).removesuffix(" 00:00:00")


def part_type(part: Any) -> Any:
    """None if the value has no type."""
    return part.get("type") if isinstance(part, dict) else None


def has_parts(content: Any, *, needs_type: bool = False) -> bool:
    """Whether the content is a part, or a list with a part. Unless `needs_type`, `{"text": …}` is a part too."""
    return any(_is_part(item) for item in as_list(content) if part_type(item) or not needs_type)


def _is_part(item: Any) -> bool:
    if not isinstance(item, dict):
        return False
    keys = {key for key, value in item.items() if value is not None}
    if (kind := part_type(item)) is None:
        return keys == {"text"} and isinstance(item["text"], str)
    keys -= _PART_METADATA
    if kind in TEXT_PARTS:
        return keys <= {*CONTENT_KEYS} and isinstance(first_of(item, CONTENT_KEYS), str)
    if kind in REASONING_PARTS:
        return keys <= {*REASONING_TEXT_KEYS}
    return kind in CALL_PARTS or kind in _OTHER_PARTS


def content_text(content: Any, *, role: str) -> str:
    """Raises UnusableRecordError for a part that is not text."""
    if content is None or isinstance(content, str):
        return content or ""
    if has_parts(content, needs_type=role == "tool"):
        return joined_parts(as_list(content))
    if role in ("system", "user") and isinstance(content, list) and all(isinstance(item, str) for item in content):
        return "\n".join(content)
    return json_text(content) if isinstance(content, dict | list | int | float) else scalar_text(content)


def joined_parts(parts: list[Any]) -> str:
    """Parts with a type are pieces of one text. Others are lines."""
    return ("" if any(map(part_type, parts)) else "\n").join(map(part_text, parts))


def part_text(part: Any) -> str:
    """Raises UnusableRecordError if the part is not text."""
    if (kind := part_type(part) or "text") not in TEXT_PARTS:
        raise UnusableRecordError(
            f"a message has a part of type {quote_name(kind)}; only text can be trained on, so remove it, or {_JSON_REMEDY}"
        )
    text = first_of(part, CONTENT_KEYS) if isinstance(part, dict) else part
    if not isinstance(text, str):
        raise UnusableRecordError(f"a part of a message is not text; remove it, or {_JSON_REMEDY}")
    return text


def first_of(fields: dict[str, Any], keys: tuple[str, ...]) -> Any:
    """The value of the first of these keys that has one."""
    for key in keys:
        if (value := fields.get(key)) is not None:
            return value
    return None


def as_list(value: Any) -> list[Any]:
    """A list, or a list of the one value."""
    return value if isinstance(value, list) else [value]
