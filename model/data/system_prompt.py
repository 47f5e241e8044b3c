"""Makes the system prompt of a run's data the default of its chat template.

A model that was always trained with one system prompt answers worse without it. Every program that chats with the model
uses its template: `llm-node chat`, transformers, llama.cpp and Ollama. So one line before the template
serves them all, and a system prompt that the user gives still replaces the default. Ollama's SYSTEM command cannot escape
quotation marks, so it is used only for Gemma 4, whose template Ollama ignores.
"""

import json
import re

from model.data.chat_template import EXTRA_CHARS
from protocol.helpers.safe_text import has_controls
from protocol.run.manifest import MAX_TEMPLATE_CHARS

MAX_DEFAULT_CHARS = EXTRA_CHARS * 3 // 4
"""A template may add only EXTRA_CHARS to a conversation, and needs some of them for its own text."""
_BEFORE = '{% if messages and messages[0].role != "system" %}{% set messages = [{"role": "system", "content": "'
_AFTER = '"}] + messages %}{% endif %}\n'
"""Jinja drops this line break, and then reads the template's first line as it would without ours."""
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n", "\r": r"\r"})
_LINE = re.compile(re.escape(_BEFORE) + r'((?:[^"\\]|\\[\\"nr])*)' + re.escape(_AFTER))


def with_default_prompt(chat_template: str, system_prompt: str) -> str | None:
    """A template that writes this system prompt for conversations without one; None if the prompt is too long, or if
    it has control characters, which an export would refuse."""
    if has_controls(system_prompt):
        return None
    changed = _BEFORE + system_prompt.translate(_ESCAPES) + _AFTER + without_default_prompt(chat_template)
    return changed if len(system_prompt) <= MAX_DEFAULT_CHARS and len(changed) <= MAX_TEMPLATE_CHARS else None


def without_default_prompt(chat_template: str) -> str:
    """The template as it was before `with_default_prompt`."""
    return _LINE.sub("", chat_template)


def default_prompt(chat_template: str) -> str:
    """The system prompt that `with_default_prompt` has put into a template; empty if there is none."""
    found = _LINE.search(chat_template)
    return str(json.loads(f'"{found[1]}"', strict=False)) if found else ""
