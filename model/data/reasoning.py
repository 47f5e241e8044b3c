"""Reasoning in conversations, and the switch with which a chat template turns it on.

A run has one thinking mode, which is the default of its template. So a user who passes no option gets the prompts of
training. As with the system prompt (system_prompt.py), one line before the template serves every program.
"""

import json
import re
from contextlib import closing

from model.data.chat_template import QUESTION, ChatTemplate, Message
from model.data.documents import REASONING_KEYS

REASONING = "REASONING0X"
"""The reasoning with which templates are tried."""
_INLINE_REASONING = re.compile(r"\s*<think>(.*?)</think>(.*)", re.DOTALL)
_REASONING_ENDS = {"<think>": "{0}</think>{0}{0}", "<|channel>thought": "{0}<channel|>"}
"""The tags with which prompts open the reasoning, and what closes it. {0} is the white space after the tag."""
_OPEN_REASONING = re.compile(rf"({'|'.join(map(re.escape, _REASONING_ENDS))})(\s*)\Z")
_DEFAULT_OFF = (
    "{% if enable_thinking is not defined %}{% set enable_thinking = false %}{% endif %}"
    "{% if thinking is not defined %}{% set thinking = enable_thinking %}{% endif %}\n"
)
"""Most templates call the switch `enable_thinking`. DeepSeek and Granite call it `thinking`."""
_DEFAULT_ON = _DEFAULT_OFF.replace("false", "true")
_FIXED_OFF = "{% set enable_thinking = false %}{% set thinking = false %}\n"


def reasoning_and_content(message: Message) -> tuple[str, str]:
    """The reasoning of an answer, from its field or from the beginning of its content, and the rest of the content."""
    if message["role"] != "assistant":
        return "", message["content"]
    if "reasoning_content" not in message and (found := _INLINE_REASONING.match(message["content"])):
        return found[1].strip("\n") if found[1].strip() else "", found[2].lstrip("\n")
    return message.get("reasoning_content", ""), message["content"]


def reasoning_key(template: ChatTemplate) -> str:
    """The field of a message from which the template takes reasoning; empty if there is none."""
    for key in REASONING_KEYS:
        messages = [QUESTION, {"role": "assistant", "content": "A", key: REASONING}]
        if REASONING in (template.render(messages, is_thinking=True) or ""):
            return key
    return ""


def reasoning_end(prompt: str) -> str:
    """What closes the reasoning that this prompt opens; empty if it opens none."""
    opened = _OPEN_REASONING.search(prompt)
    return _REASONING_ENDS[opened[1]].format(opened[2]) if opened else ""


def with_thinking_switch(chat_template: str) -> str:
    """Give a switch to a template that always opens the reasoning, as that of OLMo 3 Think does. Others stay as they are.

    Otherwise a model that does not reason would begin each answer with `</think>`, which some programs show.
    """
    if "<think>" not in chat_template or default_thinking(chat_template) is not None:
        return chat_template
    with closing(ChatTemplate(chat_template)) as template:
        end = reasoning_end(template.prompt([QUESTION]) or "")
    closes = "{% if add_generation_prompt and enable_thinking is false %}{{ " + json.dumps(end) + " }}{% endif %}"
    return chat_template.removesuffix("\n") + closes if end else chat_template  # Jinja drops a last line break


def default_thinking(chat_template: str) -> bool | None:
    """Whether the template's switch is on by default; None if it has no switch."""
    if "thinking" not in chat_template:
        return None
    with closing(ChatTemplate(chat_template)) as template:
        default, on, off = (
            template.render([QUESTION], is_prompt=True, is_thinking=mode) for mode in (None, True, False)
        )
    return None if on == off else default == on


def with_default_thinking(chat_template: str, *, is_on: bool) -> str:
    """A template whose switch has this default. A user can still pass `enable_thinking`."""
    original = chat_template.replace(_DEFAULT_ON, "").replace(_DEFAULT_OFF, "")
    return (_DEFAULT_ON if is_on else _DEFAULT_OFF) + original


def with_thinking_off(chat_template: str) -> str:
    """A template that never turns on thinking, whatever a program passes."""
    return _FIXED_OFF + chat_template
