"""Turns a conversation into samples, in which each answer follows the prompt that the model would really get.

Many chat templates write an answer differently once it is history: Qwen 3 drops its reasoning, and gpt-oss changes its end
token. So each answer is rendered as the last message. If the next prompt begins with that text, both answers share a
sample. Otherwise the next answer begins a new sample, in which the earlier turns are read but not trained.

A conversation that is longer than a sequence is divided into overlapping windows. When an answer does not fit, the older
half of the window's turns is dropped. The system prompt and the tools stay, and so does the turn before the answer's own:
without it, the model would learn to invent what a question refers to. Only the window is rendered, so the time is linear.

The place of an answer is found by rendering a placeholder instead of it, and comparing the two texts.
"""

import itertools
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from model.data.chat_template import ChatTemplate, Message
from model.data.documents import REASONING_KEYS, Conversation
from model.data.reading.report import UnusableRecordError
from model.data.tokenizer import Tokenizer

_MAX_CHARS_PER_TOKEN = 32
"""Real text has about 4. A text with more than this for each token of a sequence is too long without being tokenised."""
_SEAM_TOKENS = 4
"""Two texts can need more tokens when they are joined."""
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
    """A text that is trained in one sequence. With `is_window`, it lacks the earliest turns of its conversation."""

    text: str
    spans: list[Span]
    is_window: bool = False


@dataclass(slots=True)
class Rendered:
    """A conversation as text.

    Attributes:
        changes: a reason for each answer that is not trained as it was given.
        num_too_long: answers that are in no sample, because their prompts are far too long.
    """

    conversation: Conversation
    samples: list[TrainingSample] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    num_too_long: int = 0


class _RenderedTurn(NamedTuple):
    """The text of some messages, and the place of the last one. See `Rendered` for `changes`."""

    messages: Sequence[Message]
    text: str
    span: Span
    changes: list[str]


class _Turns:
    """The turns of a conversation. A turn is an answer with the questions before it and the tool results after it."""

    def __init__(self, messages: list[Message]) -> None:
        self._messages = messages
        self._system = list(itertools.takewhile(lambda message: message["role"] == "system", messages))
        self._starts = [len(self._system)]
        self._tasks: list[list[Message]] = [[]]
        """For a turn without a question, as in a chain of tool calls, the last question before it."""
        question: list[Message] = []
        for number in range(len(self._system) + 1, len(messages)):
            role = messages[number]["role"]
            if messages[number - 1]["role"] not in ("assistant", "tool"):
                question = messages[self._starts[-1] : number] if role == "assistant" else question
            elif role != "tool":
                self._starts.append(number)
                self._tasks.append(question if role == "assistant" else [])

    def turn_of(self, message: int) -> int:
        return bisect_right(self._starts, message) - 1

    def window(self, first_turn: int, last_message: int) -> list[Message]:
        return self._system + self._tasks[first_turn] + self._messages[self._starts[first_turn] : last_message + 1]


class _LengthCheck:
    """Checks whether a growing text fits. It tokenises only what was added, until the text is near the limit."""

    def __init__(self, tokenizer: Tokenizer, max_tokens: float) -> None:
        self._tokenizer = tokenizer
        self._max_tokens = max_tokens
        self._text = ""
        self._num_tokens = 0
        """An upper bound for `_text`."""

    def fits(self, text: str) -> bool:
        if len(text.encode()) + _SEAM_TOKENS <= self._max_tokens:
            return True
        if len(text) > _MAX_CHARS_PER_TOKEN * self._max_tokens:
            return False
        self._num_tokens += self._count(text[_common_length(text, self._text) :]) + _SEAM_TOKENS
        self._text = text
        if self._num_tokens > self._max_tokens:
            self._num_tokens = self._count(text)
        return self._num_tokens <= self._max_tokens

    def _count(self, text: str) -> int:
        ((ids, _),) = self._tokenizer.encode_conversations([text])
        return len(ids)


class SampleWriter:
    """Writes conversations with one chat template.

    Args:
        tokenizer: its `end_of_turn` is added to an answer that the template does not end with an end token.
        only_answers: if false, the messages between the answers are trained too.
        max_tokens: the size of a window. A sample is longer only if no turn can be dropped from it.
    """

    def __init__(self, template: ChatTemplate, *, tokenizer: Tokenizer, only_answers: bool, max_tokens: float) -> None:
        self._template = template
        self._tokenizer = tokenizer
        self._end_token = re.compile("|".join(map(re.escape, tokenizer.end_tokens)))
        self._only_answers = only_answers
        self._max_tokens = max_tokens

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
        answers = self._in_windows(_Turns(messages), numbers, conversation.tools)
        for first_turn, window in itertools.groupby(answers, key=lambda answer: answer[0]):
            samples: list[TrainingSample] = []
            for _, turn in window:
                if turn.span.start > _MAX_CHARS_PER_TOKEN * self._max_tokens:
                    rendered.num_too_long += 1
                else:
                    self._add(samples, turn.text, turn.span, turn.messages)
                    rendered.changes += turn.changes
            self._check_nothing_is_missing(turn.messages, conversation.tools, turn.text)
            rendered.samples += [sample._replace(is_window=first_turn > 0) for sample in samples]
        return rendered

    def _in_windows(self, turns: _Turns, numbers: list[int], tools: object) -> Iterator[tuple[int, _RenderedTurn]]:
        """For each of these messages, the first turn of its window, and that window up to the message."""
        length = _LengthCheck(self._tokenizer, self._max_tokens)
        first = 0
        for number in numbers:
            own = turns.turn_of(number)
            turn = self._turn(turns.window(first, number), tools)
            while first < own - 1 and not length.fits(turn.text[: turn.span.end]):
                first = min((first + own + 1) // 2, own - 1)
                turn = self._turn(turns.window(first, number), tools)
            yield first, turn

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

    def _turn(self, messages: Sequence[Message], tools: object) -> _RenderedTurn:
        """The prompt for the last message followed by that message, and its place."""
        *history, answer = messages
        reasoning, content = _parts(answer)
        options: dict[str, Any] = {"tools": tools, "is_thinking": bool(reasoning)}
        if (text := self._template.render(messages, **options)) is None:
            raise UnusableRecordError(_REFUSED)
        if answer["role"] != "assistant":
            start = min(len(text), self._start_of_questions(messages, text))
            return _RenderedTurn(messages, text, Span(start, len(text)), [])
        start, end = _difference(text, self._template.render([*history, _PLACEHOLDER], **options) or "")
        if start == end:
            raise UnusableRecordError(_missing("tools" if answer.get("tool_calls") else "an answer"))
        text, end = self._with_end_token(text, Span(start, end), messages, options)
        prompt = self._template.render(history, is_prompt=True, **options) or text[:start]
        if not text.startswith(prompt) or (_OPEN_REASONING.search(prompt) and not _contains(text[start:], reasoning)):
            joined = _after_prompt(prompt, text, start, reasoning)
            end += len(joined) - len(text)
            text = joined
        changes = []
        for part, reason in ((reasoning, _LOST_REASONING), (content, _LOST_TEXT)):
            if not _contains(text[len(prompt) : end], part):
                changes.append(reason)
        if reasoning and prompt != (self._template.render(history, tools=tools, is_prompt=True) or prompt):
            changes.append(_THINKING_MODE)
        return _RenderedTurn(messages, text, Span(len(prompt), end), changes)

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
        text += marker[0] if marker else self._tokenizer.end_of_turn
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
        if any(_tool_name(tool) not in text for tool in [*calls, *(tools or ())]):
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
