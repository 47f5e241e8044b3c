"""Talks to a chat model as a user's program does: renders and tokenises a prompt, and splits the model's reply.

All of our checks ask through this module, and never with the tokens of training. Otherwise they would miss a model
that was trained on a prompt that it does not get.

Each family marks its reasoning in another way. The marks are found by rendering an answer with the model's template.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain
from typing import NamedTuple

from model.data.chat_template import QUESTION, ChatTemplate, Message
from model.data.reasoning import REASONING, reasoning_key
from model.data.tokenizer import Tokenizer

_ANSWER = {"role": "assistant", "content": "ANSWER0X"}


class Reply(NamedTuple):
    """What a model has written, without the markers of the conversation."""

    reasoning: str = ""
    answer: str = ""


class _Marks(NamedTuple):
    """What a template writes between a question and its answer. For gpt-oss, with P = `<|end|><|start|>assistant`:

    Attributes:
        prompt_end: the rest of the prompt: P.
        before_reasoning: P `<|channel|>analysis<|message|>`.
        after_reasoning: P `<|channel|>final<|message|>`. It begins where the reasoning ends.
        before_plain_answer: P `<|channel|>final<|message|>`, for an answer without reasoning.
    """

    prompt_end: str
    before_reasoning: str
    after_reasoning: str
    before_plain_answer: str


class Prompter:
    """Uses the template's defaults. Call `close` at the end. The methods raise the errors of `ChatTemplate.render`."""

    def __init__(self, chat_template: str, tokenizer: Tokenizer) -> None:
        self._template = ChatTemplate(chat_template)
        self._tokenizer = tokenizer
        self._without_markers = partial(tokenizer.without_markers, chat_template=chat_template)

    def close(self) -> None:
        """End the process of the chat template."""
        self._template.close()

    def prompt(self, messages: Sequence[Message], *, tools: object = None) -> list[int]:
        """The tokens after which the assistant writes; empty if the template refuses the conversation."""
        text = self._template.render(messages, tools=tools, is_prompt=True)
        return self._tokenizer.encode_conversations([text])[0][0] if text else []

    def split(self, text: str, *, is_complete: bool = True) -> Reply:
        """Split what the model has written after a prompt, with its special tokens.

        Args:
            is_complete: if false, an end that may become a mark is left out. Then both parts only grow with the text.
        """
        marks = self._marks
        whole = marks.prompt_end + text
        leads = marks.before_reasoning, marks.before_plain_answer
        if not is_complete and any(_is_proper_prefix(whole, lead) for lead in leads):
            return Reply()
        reasoning = ""
        if (rest := _after(whole, marks.before_reasoning)) is not None:
            reasoning, text = _split_at(rest, marks.after_reasoning, is_complete=is_complete)
        elif (rest := _after(whole, marks.before_plain_answer)) is not None and len(rest) < len(text):
            text = rest
        return Reply(self._without_markers(reasoning).strip(), self._without_markers(text).lstrip())

    def split_chunks(self, chunks: Iterable[str]) -> Iterator[Reply]:
        """Like `split`, for a text that is still being written. It yields what each chunk adds to both parts."""
        text = ""
        shown = Reply()
        for chunk in chain(chunks, [None]):
            text += chunk or ""
            reply = self.split(text, is_complete=chunk is None)
            yield Reply(reply.reasoning[len(shown.reasoning) :], reply.answer[len(shown.answer) :])
            shown = reply

    @cached_property
    def _marks(self) -> _Marks:
        def after_question(text: str | None) -> str:
            return (text or "").partition(QUESTION["content"])[2]

        template = self._template
        prompt_end = after_question(template.prompt([QUESTION]))
        plain, has_answer, _ = after_question(template.render([QUESTION, _ANSWER])).partition(_ANSWER["content"])
        plain = plain if has_answer else prompt_end
        if key := reasoning_key(template):
            text = after_question(template.render([QUESTION, _ANSWER | {key: REASONING}], is_thinking=True))
            before, _, after = text.partition(_ANSWER["content"])[0].partition(REASONING)
            if after.strip():
                return _Marks(prompt_end, before, after, plain)
        return _Marks(prompt_end, prompt_end.partition("<think>")[0] + "<think>", "</think>", plain)


def _squeeze(text: str) -> str:
    return "".join(text.split())


def _is_proper_prefix(text: str, mark: str) -> bool:
    """Whether the text may still become this mark, as `<th` may become `<think>`. White space is ignored."""
    return _squeeze(mark)[:-1].startswith(_squeeze(text))


def _after(text: str, mark: str) -> str | None:
    """The text after the mark with which it begins; None if it begins otherwise. White space is ignored."""
    for word in mark.split():
        text = text.lstrip()
        if not text.startswith(word):
            return None
        text = text.removeprefix(word)
    return text


def _split_at(text: str, mark: str, *, is_complete: bool) -> tuple[str, str]:
    """What comes before and after a mark. Its first tag is enough, because a tool call may follow instead of an answer."""
    mark = mark.strip()
    tag = mark[: mark.find(">") + 1] or mark
    if (start := text.find(tag)) < 0:
        undecided = () if is_complete else (size for size in range(len(tag), 0, -1) if text.endswith(tag[:size]))
        return text[: len(text) - next(iter(undecided), 0)], ""
    rest = text[start:]
    if (answer := _after(rest, mark)) is not None:
        return text[:start], answer
    is_undecided = not is_complete and _is_proper_prefix(rest, mark)
    return text[:start], "" if is_undecided else rest.removeprefix(tag)
