"""Turns a conversation into samples, in which each answer follows the prompt that the model would really get.

Many chat templates write an answer differently once it is history: Qwen 3 drops its reasoning, and gpt-oss changes its end
token. So each answer is rendered as the last message. If the next prompt begins with that text, both answers share a
sample. Otherwise the next answer begins a new sample, in which the earlier turns are read but not trained.

A conversation that is longer than a sequence is divided into overlapping windows. When an answer does not fit, the older
half of the window's turns is dropped. The system prompt and the tools stay, and so does the turn before the answer's own:
without it, the model would learn to invent what a question refers to. Only the window is rendered, so the time is linear.

The place of an answer is found by rendering a placeholder instead of it, and comparing the two texts. Equal text is not
enough: the end of a prompt can merge with its answer into another token. So `tokenise_samples` compares the tokens too.
"""

import itertools
import json
import math
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from model.data.chat_template import ChatTemplate, Message, RenderRequest
from model.data.documents import Conversation
from model.data.markers import Markers
from model.data.reading.report import UnusableRecordError
from model.data.reasoning import reasoning_and_content, reasoning_end, reasoning_key
from model.data.tokenizer import Offsets, Tokenizer

_MAX_CHARS_PER_TOKEN = 32
"""Real text has about 4. A text with more than this for each token of a sequence is too long without being tokenised."""
_SEAM_TOKENS = 4
"""Two texts can need more tokens when they are joined."""
_ENDING_CHARS = 64
"""So many characters identify the end of a prompt in a text."""
_PLACEHOLDER = {"role": "assistant", "content": "\0"}
"""Readers remove NUL from all text, so no real answer begins or ends like this one."""
_MARKER = re.compile(r"<\|\w+\|>")
_NEEDED_FIELDS = "role", "content", "tool_calls", "tool_call_id"
_REFUSED = "the model's chat template refuses the conversation; check the order of its roles, or use another model"
_NO_ANSWER = "no answer of the assistant to train on"
_LOST_REASONING = (
    "the model's chat template leaves out the reasoning; put it into the content between <think> and </think>, or use "
    "a model that reasons"
)
_LOST_TEXT = (
    "the model's chat template leaves out or rewrites a part of the text; use another model, or change the text"
)
_LOST_CALL = "the model's chat template rewrites a part of a tool call; use another model"
_OTHER_SPACE = "the model's chat template changes the white space in or around the text"
_HAD_MARKERS = "the text has the markers of the model's chat template already, so they are written only once"
_THINKING_MODE = "written in the template's thinking mode; prompt the trained model with enable_thinking=True"

_MAX_BATCHED_CHARS = 32 * 1024
_MAX_BATCHED_ANSWERS = 8
"""So many answers of a conversation are rendered in a batch, before it is known whether they fit into one window."""

_Texts = list[str | None]
"""The results of `_requests`."""


class Span(NamedTuple):
    """The characters of a sample that are trained for one answer, with its end token.

    Attributes:
        prompt_end: where the answer's prompt ends. That is `start`, unless the questions are trained too.
    """

    start: int
    end: int
    prompt_end: int = 0


class TrainingSample(NamedTuple):
    """A text that is trained in one sequence. With `is_window`, it lacks the earliest turns of its conversation."""

    text: str
    spans: list[Span]
    is_window: bool = False


class TokenisedSample(NamedTuple):
    """A sample in which the tokens before each answer are those of its prompt alone."""

    sample: TrainingSample
    ids: list[int]
    offsets: Offsets


@dataclass(slots=True)
class Rendered:
    """A conversation as text.

    Attributes:
        changes: a reason for each answer that is not trained as it was given, or whose prompt differs from the messages.
        num_too_long: answers that are in no sample, because their prompts are far too long.
        first_messages: the first answer and the messages of its prompt, without what the template leaves out.
    """

    conversation: Conversation
    samples: list[TrainingSample] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    num_too_long: int = 0
    first_messages: list[Message] = field(default_factory=list)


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
        context_tokens: the model's. A prompt that is far longer than this and than a window is left out.
    """

    def __init__(
        self,
        template: ChatTemplate,
        *,
        tokenizer: Tokenizer,
        only_answers: bool,
        max_tokens: float,
        context_tokens: int,
    ) -> None:
        self._template = template
        self._tokenizer = tokenizer
        self._end_token = re.compile("|".join(map(re.escape, tokenizer.end_tokens)))
        self._only_answers = only_answers
        self._max_tokens = max_tokens
        self._max_prompt_chars = _MAX_CHARS_PER_TOKEN * max(max_tokens, context_tokens)

    def write_all(self, conversations: Sequence[Conversation]) -> Iterator[Rendered | str]:
        """For each conversation its samples, or the reason why it cannot be trained. A pair has one for each answer.

        Raises:
            DataError: the template has exceeded a limit.
        """
        results = self._write_sides([side for chat in conversations for side in _sides(chat)])
        for chat in conversations:
            yield _as_pair(chat, next(results), next(results)) if chat.rejected else next(results)

    def _write_sides(self, conversations: Sequence[Conversation]) -> Iterator[Rendered | str]:
        plain = [*map(self._without_markers, conversations)]
        results = self._write_plain([chat for chat in plain if not isinstance(chat, str)])
        for given, chat in zip(conversations, plain, strict=True):
            result = chat if isinstance(chat, str) else next(results)
            if isinstance(result, Rendered) and chat is not given:
                result.changes.append(_HAD_MARKERS)
            yield result

    @cached_property
    def _markers(self) -> Markers:
        return Markers(self._template, self._tokenizer)

    def _without_markers(self, conversation: Conversation) -> Conversation | str:
        try:
            return self._markers.remove(conversation)
        except UnusableRecordError as error:
            return str(error)

    def _write_plain(self, conversations: Sequence[Conversation]) -> Iterator[Rendered | str]:
        chats = [(chat, [*map(self._for_template, chat.messages)]) for chat in conversations]
        batch = [
            {number: _requests(messages[: number + 1], chat.tools) for number in self._batched_answers(chat)}
            for chat, messages in chats
        ]
        texts = iter(self._template.render_all([request for own in batch for turn in own.values() for request in turn]))
        for (chat, messages), own in zip(chats, batch, strict=True):
            ready = {number: [*itertools.islice(texts, len(turn))] for number, turn in own.items()}
            try:
                yield self._write(chat, messages, ready)
            except UnusableRecordError as error:
                yield str(error)

    def _batched_answers(self, chat: Conversation) -> Sequence[int]:
        is_long = sum(len(message["content"]) for message in chat.messages) > _MAX_BATCHED_CHARS
        return () if is_long else chat.answers[:_MAX_BATCHED_ANSWERS]

    def _write(self, conversation: Conversation, messages: list[Message], ready: dict[int, _Texts]) -> Rendered:
        """Raises UnusableRecordError if it has nothing to train, or if the template refuses it or leaves out a part."""
        numbers = list(conversation.answers)
        if not self._only_answers and messages[-1]["role"] != "assistant":
            numbers.append(len(messages) - 1)
        if not numbers:
            raise UnusableRecordError(_NO_ANSWER)
        rendered = Rendered(conversation)
        # In windows, the two answers of a pair could get different prompts.
        length = _LengthCheck(self._tokenizer, math.inf if conversation.rejected else self._max_tokens)
        answers = self._in_windows(_Turns(messages), numbers, conversation.tools, ready, length)
        for first_turn, window in itertools.groupby(answers, key=lambda answer: answer[0]):
            samples: list[TrainingSample] = []
            for _, turn in window:
                if turn.messages[-1].get("tool_calls"):
                    self._check_calls(turn, conversation.tools)
                if turn.span.start > self._max_prompt_chars:
                    rendered.num_too_long += 1
                else:
                    self._add(samples, turn.text, turn.span, turn.messages)
                    rendered.changes += turn.changes
                    if not rendered.first_messages and len(turn.messages) > 1 and turn.span.prompt_end:
                        rendered.first_messages = [_as_written(message, turn.text) for message in turn.messages]
            rendered.changes += self._changes_of_prompt(turn, conversation.tools)
            rendered.samples += [sample._replace(is_window=first_turn > 0) for sample in samples]
        return rendered

    def _in_windows(
        self, turns: _Turns, numbers: list[int], tools: object, ready: dict[int, _Texts], length: _LengthCheck
    ) -> Iterator[tuple[int, _RenderedTurn]]:
        """For each of these messages, the first turn of its window, and that window up to the message."""
        first = 0
        for number in numbers:
            own = turns.turn_of(number)
            turn = self._turn(turns.window(first, number), tools, None if first else ready.get(number))
            while first < own - 1 and not length.fits(turn.text[: turn.span.end]):
                first = min((first + own + 1) // 2, own - 1)
                turn = self._turn(turns.window(first, number), tools)
            yield first, turn

    @cached_property
    def _reasoning_key(self) -> str:
        """The field of a message from which the template takes reasoning; empty if there is none."""
        return reasoning_key(self._template)

    def _for_template(self, message: Message) -> Message:
        reasoning, content = reasoning_and_content(message)
        if not reasoning or not self._reasoning_key:
            return message
        return {**message, "content": content, "reasoning_content": reasoning, self._reasoning_key: reasoning}

    def _turn(self, messages: Sequence[Message], tools: object, ready: _Texts | None = None) -> _RenderedTurn:
        """The prompt for the last message followed by that message, and its place."""
        *history, answer = messages
        reasoning, _ = reasoning_and_content(answer)
        options: dict[str, Any] = {"tools": tools, "is_thinking": True if reasoning else None}
        text, with_placeholder, prompt = ready or self._template.render_all(_requests(messages, tools))
        if text is None:
            raise UnusableRecordError(_REFUSED)
        if answer["role"] != "assistant":
            start = min(len(text), self._start_of_questions(messages, text))
            return _RenderedTurn(messages, text, Span(start, len(text)), [])
        start, end = _difference(text, with_placeholder or "")
        if start == end:
            raise UnusableRecordError(_missing("tools" if answer.get("tool_calls") else "an answer"))
        text, end = self._with_end_token(text, Span(start, end), messages, options)
        prompt = prompt or text[:start]
        if not text.startswith(prompt) or (reasoning_end(prompt) and not _contains(text[start:], reasoning)):
            joined = _after_prompt(prompt, text, start, reasoning)
            end += len(joined) - len(text)
            text = joined
        changes = _changes(answer, text[len(prompt) : end])
        if _LOST_TEXT in changes and not answer.get("tool_calls"):
            raise UnusableRecordError(_LOST_TEXT)
        if reasoning and prompt != (self._template.render(history, tools=tools, is_prompt=True) or prompt):
            changes.append(_THINKING_MODE)
        return _RenderedTurn(messages, text, Span(len(prompt), end, len(prompt)), changes)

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
            span = span._replace(start=min(span.start, self._start_of_questions(messages[:-1], text[: span.start])))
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

    def _check_calls(self, turn: _RenderedTurn, tools: object) -> None:
        """Raises UnusableRecordError if the template leaves out a call or an argument.

        Markers are rendered in their place, because a name can also be in the list of tools, and a value can be escaped.
        """
        markers: list[str] = []

        def marker() -> str:
            markers.append(f"CALL{len(markers)}X")
            return markers[-1]

        def marked(call: Message) -> Message:
            function = call.get("function", call)
            function = {
                **function,
                "name": marker(),
                "arguments": {key: marker() for key in function.get("arguments", ())},
            }
            return {**call, "function": function} if "function" in call else function

        messages = [
            {**message, "tool_calls": [*map(marked, message["tool_calls"])]} if message.get("tool_calls") else message
            for message in turn.messages
        ]
        text = self._template.render(messages, tools=tools)
        if _LOST_CALL in turn.changes if text is None else not all(map(text.__contains__, markers)):
            raise UnusableRecordError(_missing("a tool call or one of its arguments"))

    def _changes_of_prompt(self, turn: _RenderedTurn, tools: list[Any] | None) -> list[str]:
        """What the template has changed of the messages before an answer.

        Raises:
            UnusableRecordError: it has left out a message or a tool, on which the answer may depend.
        """
        messages = turn.messages
        calls = [call for message in messages for call in message.get("tool_calls") or ()]
        if any(_tool_name(tool) not in turn.text for tool in [*calls, *(tools or ())]):
            raise UnusableRecordError(_missing("tools"))
        if calls and not messages[-1].get("tool_calls"):
            self._check_calls(turn, tools)
        changes = []
        for number, message in enumerate(messages):
            role = message["role"]
            if role == "assistant":
                earlier = _changes(message, turn.text) if number < len(messages) - 1 else []
                changes += [_changed_prompt("leaves out earlier reasoning")] * (_LOST_REASONING in earlier)
                changes += [_changed_prompt("rewrites an earlier answer")] * bool({_LOST_TEXT, _LOST_CALL} & {*earlier})
            elif message["content"].strip() not in turn.text:
                # Templates may escape or edit a message, so it is looked for again with a marker as its text.
                marked = [*messages[:number], {**message, "content": "MESSAGE0X"}, *messages[number + 1 :]]
                other = self._template.render(marked, tools=tools)
                if other is not None and "MESSAGE0X" not in other:
                    raise UnusableRecordError(_missing(f"a {role} message"))
                changes.append(_changed_prompt(f"rewrites a {role} message"))
            elif message["content"] not in turn.text:
                changes.append(_changed_prompt(f"trims a {role} message"))
        return [*dict.fromkeys(changes)]


def _sides(conversation: Conversation) -> list[Conversation]:
    if not conversation.rejected:
        return [conversation]
    return [conversation, replace(conversation, messages=[*conversation.messages[:-1], conversation.rejected])]


def _as_pair(pair: Conversation, chosen: Rendered | str, rejected: Rendered | str) -> Rendered | str:
    if isinstance(chosen, str) or isinstance(rejected, str):
        return chosen if isinstance(chosen, str) else rejected
    if any(sum(len(sample.spans) for sample in side.samples) + side.num_too_long != 1 for side in (chosen, rejected)):
        return "an answer of the pair has the markers of further turns; remove them"
    return Rendered(
        pair,
        chosen.samples + rejected.samples,
        [*dict.fromkeys(chosen.changes + rejected.changes)],
        chosen.num_too_long + rejected.num_too_long,
        chosen.first_messages,
    )


def _requests(messages: Sequence[Message], tools: object) -> list[RenderRequest]:
    """The messages, the same with a placeholder as the last one, and the prompt for the last one."""
    *history, answer = messages
    is_thinking = True if reasoning_and_content(answer)[0] else None
    return [
        RenderRequest(messages, tools, False, is_thinking),
        RenderRequest([*history, _PLACEHOLDER], tools, False, is_thinking),
        RenderRequest(history, tools, True, is_thinking),
    ]


def tokenise_samples(samples: Sequence[TrainingSample], tokenizer: Tokenizer) -> Iterator[list[TokenisedSample]]:
    """Tokenise each sample on all cores, and compare each of its prompts with the tokens at inference.

    An answer gets a sample of its own if the tokens before it are not those of its prompt. For instance, the prompt
    of Qwen3.5 ends with one line break, and an answer without reasoning begins with another. Together they are one token.
    """
    wholes = tokenizer.encode_conversations([sample.text for sample in samples])
    tails = [
        [_last_part_of_prompt(span, ids, offsets, tokenizer) for span in sample.spans]
        for sample, (ids, offsets) in zip(samples, wholes, strict=True)
    ]
    texts = [sample.text[chars] for sample, own in zip(samples, tails, strict=True) for _, chars in own]
    distinct = [*dict.fromkeys(texts)]  # most prompts end with the same text
    tail_ids = {text: ids for text, (ids, _) in zip(distinct, tokenizer.encode_conversations(distinct), strict=True)}
    results = []
    for sample, (ids, offsets), own in zip(samples, wholes, tails, strict=True):
        shared = []
        separate = []
        for span, (first, chars) in zip(sample.spans, own, strict=True):
            tail = tail_ids[sample.text[chars]]
            if ids[first : first + len(tail)] == tail:
                shared.append(span)
            else:
                separate.append(_after_own_prompt(sample, span, tokenizer))
        kept = TokenisedSample(sample, ids, offsets)
        if separate and shared:
            num_needed = offsets.num_starting_before(shared[-1].end)
            shortened = sample._replace(text=sample.text[: shared[-1].end], spans=shared)
            kept = TokenisedSample(shortened, ids[:num_needed], offsets.first(num_needed))
        results.append([kept] * bool(shared) + separate)
    return iter(results)


def _last_part_of_prompt(span: Span, ids: list[int], offsets: Offsets, tokenizer: Tokenizer) -> tuple[int, slice]:
    """The index of the prompt's last added token, and the characters from there to the prompt's end.

    No token merges across an added token. So only this part must be tokenised again, which keeps the time linear.
    """
    num_tokens = offsets.num_ending_by(span.prompt_end)
    first = next((index for index in reversed(range(num_tokens)) if ids[index] in tokenizer.added_ids), 0)
    return first, slice(offsets.chars_of(first)[0] if first else 0, span.prompt_end)


def _after_own_prompt(sample: TrainingSample, span: Span, tokenizer: Tokenizer) -> TokenisedSample:
    ((prompt_ids, prompt_offsets),) = tokenizer.encode_conversations([sample.text[: span.prompt_end]])
    ids, offsets = tokenizer.encode_continuation(sample.text[span.prompt_end : span.end])
    ranges = [*map(prompt_offsets.chars_of, range(len(prompt_ids)))]
    ranges += [(span.prompt_end + start, span.prompt_end + end) for start, end in offsets]
    shortened = sample._replace(text=sample.text[: span.end], spans=[span])
    return TokenisedSample(shortened, prompt_ids + ids, Offsets(len(ranges), ranges.__getitem__))


def _missing(what: str) -> str:
    return f"the model's chat template leaves out {what}; use another model, or rewrite the conversation"


def _changed_prompt(change: str) -> str:
    return f"in the prompt, the model's chat template {change}, as it will at inference"


def _changes(answer: Message, text: str) -> list[str]:
    """The reasons why this text is not the whole answer."""
    reasoning, content = reasoning_and_content(answer)
    if not reasoning and "tool_calls" not in answer and content in text:
        return []
    functions = [call.get("function", call) for call in answer.get("tool_calls") or ()]
    forms = ((value, json.dumps(value, ensure_ascii=False)[1:-1]) for value in _strings_in(functions))
    lost = {
        _LOST_REASONING: not _contains(text, reasoning),
        _LOST_TEXT: not _contains(text, content),
        _OTHER_SPACE: content not in text and _contains(text, content),
        _LOST_CALL: not all(_contains(text, plain) or _contains(text, escaped) for plain, escaped in forms),
    }
    return [reason for reason, applies in lost.items() if applies]


def _as_written(message: Message, text: str) -> Message:
    """The message without the reasoning and the further fields that are not in `text`, such as an author's name."""
    if len(message) == 2 and "<think>" not in message["content"]:
        return message
    reasoning, content = reasoning_and_content(message)
    if not _contains(text, reasoning):
        message = {**message, "content": content}
    return {
        key: value
        for key, value in message.items()
        if key in _NEEDED_FIELDS or all(_contains(text, part) for part in _strings_in(value))
    }


def _strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _strings_in(item)


def _after_prompt(prompt: str, text: str, start: int, reasoning: str) -> str:
    """The prompt, and then the answer that begins at `start` of `text`. It is for texts that do not begin with the prompt.

    DeepSeek R1's prompt opens the reasoning, but its template writes every answer without any. Mistral's template writes
    the system prompt only if the last message is a question. gpt-oss's drops the reasoning of earlier tool calls.
    """
    answer = text[start:]
    if end := reasoning_end(prompt):
        return prompt + reasoning + end + answer.split(end.strip(), 1)[-1].lstrip()
    _, ending, header = text[:start].rpartition(prompt[-_ENDING_CHARS:])
    if ending:  # the model also writes what the template puts before the answer, such as the name of a channel
        return prompt + header + answer
    has_space = text[:start].endswith(" ") and not prompt[-1:].isspace()
    return prompt + " " * has_space + answer


def _contains(text: str, part: str) -> bool:
    """Whether `part` is in `text`, apart from white space."""
    return part in text or "".join(part.split()) in "".join(text.split())


def _difference(text: str, other: str) -> tuple[int, int]:
    """The part of `text` between what both texts begin with and what both end with."""
    start = _common_length(text, other)
    return start, len(text) - _common_length(text[start:][::-1], other[start:][::-1])


def _common_length(one: str, other: str) -> int:
    return bisect_left(range(min(len(one), len(other))), True, key=lambda last: not one.startswith(other[: last + 1]))


def _tool_name(tool: Any) -> str:
    """The name in the description or call of a tool; empty if it has none."""
    function = tool.get("function", tool) if isinstance(tool, dict) else None
    return str(function.get("name", "")) if isinstance(function, dict) else ""
