"""Converts single messages, tool calls and tool lists to the form that chat templates expect.

All functions raise `UnusableRecordError` for a value that they cannot convert.
"""

import ast
import json
import re
from contextlib import suppress
from typing import Any

from model.data.documents import REASONING_KEYS
from model.data.reading.content import (
    CALL_PARTS,
    CONTENT_KEYS,
    REASONING_PARTS,
    REASONING_TEXT_KEYS,
    TEXT_PARTS,
    as_list,
    content_text,
    first_of,
    has_parts,
    joined_parts,
    part_text,
    part_type,
)
from model.data.reading.report import UnusableRecordError, quote_name

ROLE_KEYS = ("role", "from")
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "function_call", "tool_call"), "assistant"),
    **dict.fromkeys(("tool", "observation", "function", "function_response", "tool_response", "ipython"), "tool"),
}
_KEPT_KEYS = ("name", "tool_call_id")
_READ_KEYS = frozenset({*ROLE_KEYS, *CONTENT_KEYS, *_KEPT_KEYS, "tool_calls", "function_call"})
_NUMPY_SYNTAX = re.compile(r"""('(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")(\s+(?=['"]))?|array(?=\()|,\s*dtype=[^)]*+""")
"""A string and the space that numpy writes instead of a comma, or the words in `array([…], dtype=object)`."""
_MAX_CELL_CHARS = 20_000
MAX_DEPTH = 100
TOO_DEEP = f"JSON is nested more than {MAX_DEPTH} levels deep; remove the nested field"
JSON_DECODER = json.JSONDecoder(strict=False, parse_constant=lambda name: None)
"""pandas writes NaN for a missing value."""


def parse_json(text: str) -> Any:
    """Raises ValueError if the text is not JSON."""
    with suppress(RecursionError):
        if not is_too_deep(value := JSON_DECODER.decode(text)):
            return value
    raise UnusableRecordError(TOO_DEEP)


def is_too_deep(value: Any) -> bool:
    """Whether more than `MAX_DEPTH` lists and objects are nested in each other."""
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        if not (containers := [item for item in level if isinstance(item, (list, dict))]):
            return False
        level = [item for part in containers for item in (part.values() if isinstance(part, dict) else part)]
    return True


def from_json(value: Any, what: str) -> Any:
    """Parses a string. Tables and OpenAI's format store nested values as JSON strings."""
    try:
        return parse_json(value) if isinstance(value, str) else value
    except UnusableRecordError:
        raise
    except ValueError:
        raise UnusableRecordError(f"invalid JSON in {what}") from None


def from_cell(value: Any) -> Any:
    """The list or object that pandas has saved as text, in the syntax of JSON, Python or numpy. Other values stay."""
    if isinstance(value, str) and value.startswith(("[", "{")) and len(value) <= _MAX_CELL_CHARS:
        with suppress(ValueError):
            return parse_json(value)
        literal = _NUMPY_SYNTAX.sub(lambda match: (match[1] or "") + "," * bool(match[2]), value)
        with suppress(ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
            return ast.literal_eval(literal)
    return value


def is_message_list(value: Any) -> bool:
    """Whether a value looks like a list of messages, unlike `[{"name": "Ann", "role": "user"}]` or `[{"from": "Rome"}]`."""
    return isinstance(value, list) and any(map(_is_message, value[:2]))


def _is_message(item: Any) -> bool:
    if not isinstance(item, dict) or not isinstance(role := first_of(item, ROLE_KEYS), str):
        return False
    if role.strip().lower() in _ROLES:
        return not item.keys().isdisjoint((*CONTENT_KEYS, "tool_calls", "function_call"))
    return item.keys() in ({"role", "content"}, {"from", "value"}) and isinstance(first_of(item, CONTENT_KEYS), str)


def as_message_list(value: Any) -> list[Any] | None:
    """The messages in a list or in a JSON string. None if the value is something else."""
    if isinstance(value, str) and value.startswith("[") and value[1:40].lstrip().startswith("{"):
        try:
            value = from_json(value, "the messages")
        except UnusableRecordError:
            return None
    return value if is_message_list(value) else None


def to_message(turn: Any) -> dict[str, Any]:
    """A message with a standard role and a string as its content."""
    given_role = first_of(turn, ROLE_KEYS) if isinstance(turn, dict) else None
    if not isinstance(given_role, str):
        raise UnusableRecordError("a message has no role")
    if len(turn) == 2 and given_role in _ROLES.values() and isinstance(turn.get("content"), str):
        return {"role": given_role, "content": turn["content"]}  # most messages need no conversion
    kind = given_role.strip().lower()
    if kind not in _ROLES:
        raise UnusableRecordError(f"unknown role {quote_name(given_role)}; use system, user, assistant or tool")
    content = first_of(turn, CONTENT_KEYS)
    calls = turn.get("tool_calls") or turn.get("function_call")
    if kind in ("function_call", "tool_call") and not calls:
        calls = content
        content = None
    calls = as_list(from_json(calls, "a tool call")) if calls else []
    if content is None and not calls:
        raise UnusableRecordError("a message has no content; fill it in, or remove the record")
    reasonings = [reasoning_of(turn)]
    if _ROLES[kind] == "assistant" and has_parts(content):
        parts = as_list(content)
        reasonings += [_reasoning_text(part) for part in parts if part_type(part) in REASONING_PARTS]
        calls = calls or [_call_in(part) for part in parts if part_type(part) in CALL_PARTS]  # the field repeats them
        content = joined_parts([part for part in parts if part_type(part) not in (*REASONING_PARTS, *CALL_PARTS)])
    message: dict[str, Any] = {"role": _ROLES[kind], "content": content_text(content, role=_ROLES[kind])}
    if calls:
        message["tool_calls"] = [_tool_call(call) for call in calls]
    if reasoning := "\n\n".join(dict.fromkeys(filter(str.strip, reasonings))):  # a field may repeat a part
        message["reasoning_content"] = reasoning
    return message | {key: turn[key] for key in _KEPT_KEYS if turn.get(key) and isinstance(turn[key], str)}


def reasoning_of(fields: dict[str, Any]) -> str:
    """The reasoning in a message or record; empty if it has none."""
    return next((value for key in REASONING_KEYS if isinstance(value := fields.get(key), str) and value.strip()), "")


def _call_in(part: dict[str, Any]) -> Any:
    return from_json(first_of(part, CONTENT_KEYS) or part, "a tool call")


def _reasoning_text(value: Any) -> str:
    """The text of a reasoning part. Some formats nest a list of text parts in it."""
    if isinstance(value, dict):
        return _reasoning_text(next((value[key] for key in REASONING_TEXT_KEYS if value.get(key)), ""))
    return "\n\n".join(map(_reasoning_text, value)) if isinstance(value, list) else part_text(value)


def unread_fields(turn: dict[str, Any]) -> dict[str, Any]:
    """The fields of a message that are not empty, and that `to_message` does not read. Those of its parts have names
    like `content.weight`."""
    fields = {key: value for key, value in turn.items() if key not in _READ_KEYS}
    content = first_of(turn, CONTENT_KEYS)
    if len(turn) == 2 and isinstance(content, str):
        return {}
    fields |= {key: turn[key] for key in CONTENT_KEYS if turn.get(key, content) != content}
    for part in as_list(content) if has_parts(content) else ():
        if part_type(part) in (*TEXT_PARTS, *REASONING_PARTS):
            read = REASONING_TEXT_KEYS if part_type(part) in REASONING_PARTS else CONTENT_KEYS
            fields |= {f"content.{key}": value for key, value in part.items() if key not in ("type", *read)}
    return {key: value for key, value in fields.items() if value not in (None, "", [], {}, reasoning_of(turn))}


def may_be_text(value: Any) -> bool:
    """Whether a value has several words, unlike a number, a name or an id."""
    if isinstance(value, list | dict):
        return any(map(may_be_text, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str) and (value.count(" ") > 1 or (not value.isascii() and len(value) > 8))


def to_tools(value: Any) -> list[dict[str, Any]] | None:
    """Descriptions of tools, each like {"type": "function", "function": {...}}. None if there are none."""
    if not value:
        return None
    listed = from_json(without_nulls(value, kept=("default",)), "the tools")
    tools = [from_json(tool, "the tools") for tool in as_list(listed or [])]
    if not all(isinstance(tool, dict) for tool in tools):
        raise UnusableRecordError("the tools are not a list of objects")
    return [_tool(tool) for tool in tools] or None


def _tool(tool: dict[str, Any]) -> dict[str, Any]:
    if "function" not in tool and "name" in tool:
        fields = {key: value for key, value in tool.items() if (key, value) != ("type", "function")}
        tool = {"type": "function", "function": fields}
    function = tool.get("function")
    if isinstance(function, dict) and isinstance(function.get("parameters"), str):
        return tool | {"function": function | {"parameters": from_json(function["parameters"] or {}, "the tools")}}
    return tool


def _tool_call(call: Any) -> dict[str, Any]:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise UnusableRecordError("a tool call has no name")
    arguments = without_nulls(first_of(function, ("arguments", "parameters", "input", "args")) or {})
    for _ in range(2):  # some datasets have encoded them twice
        arguments = from_json(arguments, "the arguments of a tool call")
    if not isinstance(arguments, dict):
        raise UnusableRecordError("the arguments of a tool call are not an object")
    identifier = {"id": call["id"]} if call.get("id") else {}
    return identifier | {"type": "function", "function": {"name": function["name"], "arguments": arguments}}


def without_nulls(value: Any, *, kept: tuple[str, ...] = ()) -> Any:
    """A nested value without the fields that are None, except those named in `kept`.

    Arrow gives all objects in a column the same fields, and fills in None. `datasets` writes these into JSON files too.
    A string of JSON stays as it is, because its nulls are the author's.
    """
    if isinstance(value, dict):
        return {key: without_nulls(item, kept=kept) for key, item in value.items() if item is not None or key in kept}
    if isinstance(value, list) and value and not isinstance(value[0], int | float):
        return [without_nulls(item, kept=kept) for item in value]
    return value
