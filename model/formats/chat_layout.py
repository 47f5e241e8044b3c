"""Reduces a chat template to a table, which can be written in another template language.

A prompt is a sequence of parts, such as a question or the arguments of a tool call. Nearly all templates write a fixed
text between two kinds of part. This module renders example conversations and collects these texts. If an example
contradicts the table, its subject is recorded as inexact.

Translating the Jinja source would not work: Ollama's templates have no arithmetic and almost no string functions.
"""

import json
import re
from dataclasses import dataclass, field
from typing import Any, Literal

from model.data.chat_template import ChatTemplate
from model.data.documents import REASONING_KEYS

SYSTEM_SLOT = "\0system\0"
TOOLS_SLOT = "\0tools\0"
TextFilter = Literal["plain", "trim", "json"]

_EXAMPLES = {
    "conversations": ["start user", "start user answer user answer user"],
    "system prompts": ["start+system user", "start+system user answer user"],
    "later system messages": ["start user answer system user", "start user system", "start user system answer user"],
    "conversations that begin with an answer": ["start answer user", "start+system answer user"],
    "tools": [
        "start+tools user",
        "start+system+tools user",
        "start+tools user call result",
        "start+tools user call result call result answer user answer user",
        "start+tools user call,call result result",
        "start+tools user preamble,call result preamble,call result user",
        "start+tools user call user",
        "start+tools answer user",
        "start+system+tools answer user",
    ],
    "tool results": ["start user answer result", "start user answer result result answer user"],
    "earlier reasoning": [
        "start user old_reasoning,answer user",
        "start+tools user reasoning,call result reasoning,preamble,call result",
        "start+tools user old_reasoning,call result old_reasoning,preamble,call result old_reasoning,answer user",
    ],
}
"""Example conversations, by subject. The first word says what precedes the messages. Each other word lists the
parts of one message. A preamble is text before a tool call. Old reasoning precedes the last question."""
_OPTIONAL_KINDS = "preamble", "reasoning", "old_reasoning"
_ROLES = {"user": "user", "system": "system", "result": "tool"}
_MARKER = re.compile(r"MARK\d{4}X")
_SYSTEM = "MARK1000X"
_PARAMETERS = {"type": "object", "properties": {"a": {"type": "string", "description": "é"}}, "required": ["a"]}
_TOOL_NAMES = "MARK2000X", "MARK2001X"
_TOOLS = [
    {"type": "function", "function": {"name": name, "description": "d", "parameters": _PARAMETERS}}
    for name in _TOOL_NAMES
]


@dataclass
class ChatLayout:
    """What a chat template writes around the parts of a prompt.

    Attributes:
        gaps: the text between two kinds of part. A tool call has the parts `call` (its name) and `arguments`. A prompt
            finishes with `end`. Gaps after a start can contain `SYSTEM_SLOT` and `TOOLS_SLOT`.
        filters: how the text of each kind of part is written. The system prompt has the key `SYSTEM_SLOT`.
        tools_indent: of the JSON that describes the tools; 0 for one line.
        tools_separator: the text between two tools; None if they are written as one JSON list.
        inexact: the subjects for which this table gives another prompt than the template.
    """

    gaps: dict[tuple[str, str], str] = field(default_factory=dict)
    filters: dict[str, TextFilter] = field(default_factory=dict)
    tools_indent: int = 0
    tools_separator: str | None = None
    inexact: list[str] = field(default_factory=list)

    def gaps_before(self, kind: str) -> dict[str, str]:
        """The texts before this kind of part, by the kind of the previous part. Empty if the template does not
        write this kind."""
        return {previous: text for (previous, following), text in self.gaps.items() if following == kind}


def chat_layout(template: ChatTemplate) -> ChatLayout:
    """The layout of a template. Raises DataError if the template exceeds a limit."""
    layout = ChatLayout()
    for subject, examples in _EXAMPLES.items():
        for example in examples:
            if not _add_example(layout, template, example) and subject not in layout.inexact:
                layout.inexact.append(subject)
    for start in ("start", "start+tools"):  # for templates without a system turn
        if (gap := layout.gaps.get((start, "user"))) is not None:
            layout.gaps.setdefault((start.replace("start", "start+system"), "user"), f"{gap}{SYSTEM_SLOT}\n\n")
    return layout


def _add_example(layout: ChatLayout, template: ChatTemplate, example: str) -> bool:
    """Add the gaps of an example to the layout. False if the layout cannot reproduce it."""
    start, *words = example.split()
    messages, parts = _conversation(words)
    needed = [marker for marker, kind in parts.items() if kind not in _OPTIONAL_KINDS]
    if "system" in start:
        messages.insert(0, {"role": "system", "content": _pad(_SYSTEM)})
        needed.append(_SYSTEM)
    if "tools" in start:
        needed += _TOOL_NAMES
    text = template.render(messages, tools=_TOOLS if "tools" in start else None, is_prompt=True)
    if text is None or not all(marker in text for marker in needed):
        return True  # such conversations are not trained either
    text = _with_slots(layout, text)
    gaps = []
    previous = start
    for marker, kind in [(marker, kind) for marker, kind in parts.items() if marker in text]:
        written, text_filter = _written_form(text, marker, kind)
        if written not in text:
            return False
        layout.filters.setdefault(kind, text_filter)
        gap, _, text = text.partition(written)
        gaps.append(((previous, kind), gap))
        previous = kind
    gaps.append(((previous, "end"), text))
    if any(_MARKER.search(gap) for _, gap in gaps) or any("\0" in gap for _, gap in gaps[1:]):
        return False
    for kinds, gap in gaps:
        layout.gaps.setdefault(kinds, gap)
    return all(layout.gaps[kinds] == gap for kinds, gap in gaps)


def _conversation(words: list[str]) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """The messages of an example, and the marker and kind of each part in their order."""
    parts: dict[str, str] = {}

    def new_marker(kind: str) -> str:
        marker = f"MARK{len(parts):04}X"
        parts[marker] = kind
        return marker

    messages = []
    name = "MARK3000X"
    for word in words:
        message: dict[str, Any] = {"role": _ROLES.get(word, "assistant"), "content": ""}
        for kind in word.split(","):
            if kind == "call":
                name = new_marker(kind)
                function = {"name": name, "arguments": _arguments(new_marker("arguments"))}
                message.setdefault("tool_calls", []).append({"id": name, "type": "function", "function": function})
            else:
                keys = REASONING_KEYS if kind.endswith("reasoning") else ("content",)
                message |= dict.fromkeys(keys, _pad(new_marker(kind)))
        messages.append(message | ({"name": name, "tool_call_id": name} if word == "result" else {}))
    return messages, parts


def _pad(marker: str) -> str:
    """The tabs show whether a template trims or escapes a text."""
    return f"\t{marker}\t"


def _arguments(marker: str) -> dict[str, object]:
    return {"a": marker, "b": [1, "é"]}


def _written_form(text: str, marker: str, kind: str) -> tuple[str, TextFilter]:
    """The text that is expected in a prompt for a part, and the filter that gives it."""
    if kind == "call":
        return marker, "plain"
    if kind == "arguments":
        return json.dumps(_arguments(marker), ensure_ascii=False), "json"
    if _pad(marker) in text:
        return _pad(marker), "plain"
    if (escaped := json.dumps(_pad(marker))) in text:
        return escaped, "json"
    return next(iter(re.findall(f"\t?{marker}\t?", text)), marker), "trim"


def _with_slots(layout: ChatLayout, text: str) -> str:
    """Replace the system prompt and the tools by their slots, and note in the layout how they were written."""
    if _SYSTEM in text:
        written, text_filter = _written_form(text, _SYSTEM, "system")
        layout.filters.setdefault(SYSTEM_SLOT, text_filter)
        text = text.replace(written, SYSTEM_SLOT)
    for indent in (0, 2, 4):
        whole, first, second = (
            re.escape(json.dumps(tools, indent=indent or None, ensure_ascii=False)) for tools in (_TOOLS, *_TOOLS)
        )
        if found := re.search(f"{whole}|{first}(.*?){second}", text, re.DOTALL):
            if _MARKER.search(found[1] or ""):
                break
            layout.tools_indent = indent
            layout.tools_separator = found[1]
            return text.replace(found[0], TOOLS_SLOT)
    return text
