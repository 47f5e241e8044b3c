"""Turns a conversation into samples, in which each answer follows the prompt that the model would really get.

Many chat templates write an answer differently once it is history: Qwen 3 drops its reasoning, and gpt-oss changes its end
token. So each answer is rendered as the last message. If the next prompt begins with that text, both answers share a
sample. Otherwise the next answer begins a new sample, in which the earlier turns are read but not trained.

The place of an answer is found by rendering a placeholder instead of it, and comparing the two texts.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from model.data.chat_template import ChatTemplate, Message
from model.data.documents import REASONING_KEYS, Conversation
from model.data.reading.report import UnusableRecordError

_PLACEHOLDER = {"role": "assistant", "content": "\0"}
"""Readers remove NUL from all text, so no real answer begins or ends like this one."""
_INLINE_REASONING = re.compile(r"\s*<think>(.*?)</think>(.*)", re.DOTALL)
_OPEN_REASONING = re.compile(r"<think>(\s*)\Z")
_MARKER = re.compile(r"<\|\w+\|>")
_REFUSED = "the model's chat template refuses the conversation; check the order of its roles, or use another model"
_NO_ANSWER = "no answer of the assistant to train on"
_LOST_REASONING = (
    "the model's chat template leaves out the reasoning; put it into the content between <think> and </think>, or use "
    "a model that reasons"
)
_LOST_TEXT = (
    "the model's chat template leaves out or rewrites a part of the text; use another model, or change the text"
)
_THINKING_MODE = "written in the template's thinking mode; prompt the trained model with enable_thinking=True"


class Span(NamedTuple):
    """The characters of a sample that are trained for one answer, with its end token."""

    start: int
    end: int


class TrainingSample(NamedTuple):
    """A text that is trained in one sequence."""

    text: str
    spans: list[Span]


@dataclass(slots=True)
class Rendered:
    """A conversation as text.

    Attributes:
        changes: a reason for each answer that is not trained as it was given.
        num_unrendered: answers at the end that were not rendered, because their prompts are far too long.
    """

    conversation: Conversation
    samples: list[TrainingSample] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    num_unrendered: int = 0


class SampleWriter:
    """Writes conversations with one chat template.

    Args:
        end_tokens: the names of all tokens at which generation stops.
        end_of_turn: is added to an answer that the template does not end with one of them.
        only_answers: if false, the messages between the answers are trained too.
        max_chars: no prompt that is longer than this can fit into a sequence.
    """

    def __init__(
        self,
        template: ChatTemplate,
        *,
        end_tokens: Iterable[str],
        end_of_turn: str,
        only_answers: bool,
        max_chars: float,
    ) -> None:
        self._template = template
        self._end_token = re.compile("|".join(map(re.escape, end_tokens)))
        self._end_of_turn = end_of_turn
        self._only_answers = only_answers
        self._max_chars = max_chars

    def write(self, conversation: Conversation) -> Rendered:
        """The samples of a conversation.

        Raises:
            UnusableRecordError: it has nothing to train, or the template refuses it or leaves out a part of a prompt.
            DataError: the template has exceeded a limit.
        """
        messages = list(map(self._for_template, conversation.messages))
        numbers = list(conversation.answers)
        if not self._only_answers and messages[-1]["role"] != "assistant":
            numbers.append(len(messages) - 1)
        if not numbers:
            raise UnusableRecordError(_NO_ANSWER)
        rendered = Rendered(conversation)
        for index, number in enumerate(numbers):
            text, span = self._turn(messages[: number + 1], rendered)
            if span.start > self._max_chars:
                rendered.num_unrendered = len(numbers) - index
                break
            self._add(rendered.samples, text, span, messages[: number + 1])
        self._check_nothing_is_missing(messages[: number + 1], conversation.tools, text)
        return rendered

    @cached_property
    def _reasoning_key(self) -> str:
        """The field of a message from which the template takes reasoning; empty if there is none."""
        for key in REASONING_KEYS:
            messages = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A", key: "REASONING0X"}]
            if "REASONING0X" in (self._template.render(messages, is_thinking=True) or ""):
                return key
        return ""

    def _for_template(self, message: Message) -> Message:
        reasoning, content = _parts(message)
        if not reasoning or not self._reasoning_key:
            return message
        return {**message, "content": content, self._reasoning_key: reasoning}

    def _turn(self, messages: Sequence[Message], rendered: Rendered) -> tuple[str, Span]:
        """The prompt for the last message followed by that message, and its place."""
        *history, answer = messages
        reasoning, content = _parts(answer)
        options: dict[str, Any] = {"tools": rendered.conversation.tools, "is_thinking": bool(reasoning)}
        if (text := self._template.render(messages, **options)) is None:
            raise UnusableRecordError(_REFUSED)
        if answer["role"] != "assistant":
            return text, Span(min(len(text), self._start_of_questions(messages, text)), len(text))
        start, end = _difference(text, self._template.render([*history, _PLACEHOLDER], **options) or "")
        if start == end:
            raise UnusableRecordError(_missing("tools" if answer.get("tool_calls") else "an answer"))
        text, end = self._with_end_token(text, Span(start, end), messages, options)
        prompt = self._template.render(history, is_prompt=True, **options) or text[:start]
        if not text.startswith(prompt) or (_OPEN_REASONING.search(prompt) and not _contains(text[start:], reasoning)):
            joined = _after_prompt(prompt, text, start, reasoning)
            end += len(joined) - len(text)
            text = joined
        for part, reason in ((reasoning, _LOST_REASONING), (content, _LOST_TEXT)):
            if not _contains(text[len(prompt) : end], part):
                rendered.changes.append(reason)
        if reasoning and prompt != (self._template.render(history, tools=options["tools"], is_prompt=True) or prompt):
            rendered.changes.append(_THINKING_MODE)
        return text, Span(len(prompt), end)

    def _with_end_token(
        self, text: str, answer: Span, messages: Sequence[Message], options: dict[str, Any]
    ) -> tuple[str, int]:
        """The text, and the position after the token that ends the answer. That token is added if it is missing."""
        for found in self._end_token.finditer(text, answer.start):
            if found.end() >= answer.end:
                return text, found.end()
        text = text.rstrip()
        marker = None
        if messages[-1].get("tool_calls"):  # GLM ends a call with the marker that begins its result
            longer = self._template.render([*messages, {"role": "tool", "content": "R"}], **options) or ""
            marker = _MARKER.match(longer, len(text)) if longer.startswith(text) else None
        text += marker[0] if marker else self._end_of_turn
        return text, len(text)

    def _add(self, samples: list[TrainingSample], text: str, span: Span, messages: Sequence[Message]) -> None:
        """Add a turn to the last sample if it continues that sample, or else as a new one."""
        spans: list[Span] = []
        if samples and text.startswith(samples[-1].text[: samples[-1].spans[-1].end]):
            spans = samples.pop().spans
        if not self._only_answers:
            span = Span(min(span.start, self._start_of_questions(messages[:-1], text[: span.start])), span.end)
        samples.append(TrainingSample(text, [*spans, span]))

    def _start_of_questions(self, messages: Sequence[Message], text: str) -> int:
        """Where the messages after the last answer begin in `text`. An answer that is not trained must stay before it."""
        answers = [number for number, message in enumerate(messages) if message["role"] == "assistant"]
        if not answers:
            return 0
        start = len(text)
        for message in reversed(messages[answers[-1] + 1 :]):
            if (found := text.rfind(message["content"].strip(), 0, start)) >= 0:
                start = found
        return start

    def _check_nothing_is_missing(self, messages: Sequence[Message], tools: list[Any] | None, text: str) -> None:
        """An answer must not be trained without a message or tool that it may depend on."""
        calls = [call for message in messages for call in message.get("tool_calls") or ()]
        if any(_tool_name(each) not in text for each in [*calls, *(tools or ())]):
            raise UnusableRecordError(_missing("tools"))
        # Templates may escape or edit a message, so one that is not found is looked for again with a marker as its text.
        for number, message in enumerate(messages):
            if message["role"] != "assistant" and message["content"].strip() not in text:
                marked = [*messages[:number], {**message, "content": "MESSAGE0X"}, *messages[number + 1 :]]
                other = self._template.render(marked, tools=tools)
                if other is not None and "MESSAGE0X" not in other:
                    raise UnusableRecordError(_missing(f"a {message['role']} message"))


def _missing(what: str) -> str:
    return f"the model's chat template leaves out {what}; use another model, or rewrite the conversation"


def _parts(message: Message) -> tuple[str, str]:
    """The reasoning of an answer, from its field or from the beginning of its content, and the rest of the content."""
    if message["role"] != "assistant":
        return "", message["content"]
    if "reasoning_content" not in message and (found := _INLINE_REASONING.match(message["content"])):
        return found[1].strip("\n") if found[1].strip() else "", found[2].lstrip("\n")
    return message.get("reasoning_content", ""), message["content"]


def _after_prompt(prompt: str, text: str, start: int, reasoning: str) -> str:
    """The prompt, and then the answer that begins at `start` of `text`. It is for texts that do not begin with the prompt.

    DeepSeek R1's prompt opens the reasoning, but its template writes every answer without any. Mistral's template writes
    the system prompt only if the last message is a question.
    """
    answer = text[start:]
    if opened := _OPEN_REASONING.search(prompt):
        space = opened[1]
        return f"{prompt}{reasoning}{space}</think>{2 * space}{answer.split('</think>', 1)[-1].lstrip()}"
    has_space = text[:start].endswith(" ") and not prompt[-1:].isspace()
    return prompt + " " * has_space + answer


def _contains(text: str, part: str) -> bool:
    """Whether `part` is in `text`, apart from white space."""
    return part in text or "".join(part.split()) in "".join(text.split())


def _difference(text: str, other: str) -> Span:
    """The part of `text` between what both texts begin with and what both end with."""
    start = _common_length(text, other)
    return Span(start, len(text) - _common_length(text[start:][::-1], other[start:][::-1]))


def _common_length(one: str, other: str) -> int:
    return bisect_left(range(min(len(one), len(other))), True, key=lambda last: one[: last + 1] != other[: last + 1])


def _tool_name(tool: Any) -> str:
    """The name in the description or call of a tool; empty if it has none."""
    function = tool.get("function", tool) if isinstance(tool, dict) else None
    return str(function.get("name", "")) if isinstance(function, dict) else ""
