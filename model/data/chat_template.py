"""Turns conversations into text with a model's chat template, within limits of time, memory and length.

The template is a Jinja program from the organiser, and it runs on a volunteer's local data. Jinja's sandbox keeps it away
from files and the network, but limits neither loops nor the size of strings. Many operators and filters can use any amount
of time or memory, so checking each of them would not be reliable. Instead, the template runs in a process that the system
limits (chat_template_worker.py).

The length of the text is limited, because a template that repeats a private line defeats `--noise` (docs/guides/privacy.md).
"""

import json
import signal
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from protocol.errors import DataError
from protocol.helpers.child_process import Child, ChildEndedError

EXTRA_CHARS = 8000
EXTRA_CHARS_PER_MESSAGE = 100
"""A text may be this much longer than its conversation in JSON: for a system prompt, and for the markers of each message."""
MAX_MEMORY_BYTES = 512 << 20
CPU_S_PER_MESSAGE = 0.005
CPU_S_PER_CHAR = 1e-6
CPU_RESERVE_S = 20.0
"""A conversation may take longer than its size allows, as long as the reserve lasts. Quick ones refill the reserve."""
_JSON_BYTES_PER_CHAR = 12
"""The longest escape, as for an emoji."""
_to_json = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode

Message = Mapping[str, Any]
QUESTION = {"role": "user", "content": "QUESTION0X"}
"""The message with which templates are tried."""


class RenderRequest(NamedTuple):
    """The arguments of `ChatTemplate.render`."""

    messages: Sequence[Message]
    tools: object = None
    is_prompt: bool = False
    is_thinking: bool | None = None


def simple_template(*, begin_of_text: str, end_of_text: str) -> str:
    """A chat template for a model that has none. It needs no new tokens: roles are headings, and the end-of-text token
    ends each answer. Tool calls have tags, by which other programs find them in an answer."""
    return (
        f"{{{{ {json.dumps(begin_of_text, ensure_ascii=False)} }}}}"
        r"{% if tools %}{{ '### Tools:\n' + tools | tojson + '\n\n' }}{% endif %}"
        "{% for message in messages %}"
        r"{{ '### ' + message.role | capitalize + ':\n' + (message.content or '') }}"
        "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
        f"{{% if message.role == 'assistant' %}}{{{{ {json.dumps(end_of_text, ensure_ascii=False)} }}}}{{% endif %}}"
        r"{{ '\n\n' }}"
        "{% endfor %}"
        r"{% if add_generation_prompt %}{{ '### Assistant:\n' }}{% endif %}"
    )


class ChatTemplate:
    """A chat template that gives the same text as in `transformers`. Its process starts with the first conversation, and
    runs until `close` is called.

    Args:
        source: see `LoadedTokenizer.chat_template` in model/formats/pretrained_tokenizer.py.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._worker: Child | None = None

    def render(
        self,
        messages: Sequence[Message],
        *,
        tools: object = None,
        is_prompt: bool = False,
        is_thinking: bool | None = None,
    ) -> str | None:
        """The text of a conversation; None if the template refuses it or has an error.

        Args:
            is_prompt: end with the text after which the assistant writes its next answer.
            is_thinking: sets the template's switch for reasoning, if it has one. With None, its default holds.

        Raises:
            DataError: the template has exceeded a limit, or its process cannot be started.
        """
        return self.render_all([RenderRequest(messages, tools, is_prompt, is_thinking)])[0]

    def render_all(self, requests: Sequence[RenderRequest]) -> list[str | None]:
        """`render` for each request. One exchange with the process takes longer than rendering a short conversation."""
        jobs = []
        sizes = []
        cpu_s = 0.0
        for messages, tools, is_prompt, is_thinking in requests:
            if self._needs_parts:
                messages = [*map(_with_parts, messages)]
            # Some templates indent the description of each tool.
            num_chars = len(_to_json(messages)) + len(json.dumps(tools, indent=4) if tools else "")
            variables = {"messages": messages, "tools": tools, "documents": None, "add_generation_prompt": is_prompt}
            if is_thinking is not None:
                variables |= {"enable_thinking": is_thinking, "thinking": is_thinking}
            jobs.append((variables, num_chars + EXTRA_CHARS + EXTRA_CHARS_PER_MESSAGE * len(messages) + 1))
            sizes.append(num_chars)
            cpu_s += CPU_S_PER_MESSAGE * len(messages) + CPU_S_PER_CHAR * num_chars
        texts = self._ask_worker(jobs, cpu_s=cpu_s) if jobs else []
        for text, (_, cut_at), num_chars in zip(texts, jobs, sizes, strict=True):
            if text and len(text) >= cut_at:
                raise _error(f"makes more than {cut_at - 1:,} characters from a conversation of {num_chars:,}")
        # A template can write lone surrogates, which no tokenizer accepts.
        return [text and text.encode(errors="replace").decode() for text in texts]

    def prompt(self, messages: Sequence[Message]) -> str | None:
        """The text after which the assistant writes its next answer. Otherwise like `render`."""
        return self.render(messages, is_prompt=True)

    @cached_property
    def _needs_parts(self) -> bool:
        """Whether the template reads a message only as a list of parts, as in some vision-language models."""
        if "image" not in self._source:
            return False

        def writes(message: Message) -> bool:
            [text] = self._ask_worker([({"messages": [message]}, EXTRA_CHARS)], cpu_s=CPU_S_PER_MESSAGE)
            return QUESTION["content"] in (text or "")

        return not writes(QUESTION) and writes(_with_parts(QUESTION))

    def _ask_worker(self, jobs: Sequence[tuple[Mapping[str, object], int]], *, cpu_s: float) -> list[str | None]:
        """Each job has the template's variables, and the length at which its text is cut."""
        try:
            if self._worker is None:
                self._worker = _start_worker()
                self._worker.send(self._source, MAX_MEMORY_BYTES, CPU_RESERVE_S)
            self._worker.send(jobs, cpu_s)
            max_bytes = _JSON_BYTES_PER_CHAR * sum(cut_at + 1 for _, cut_at in jobs)
            texts: list[str | None] = self._worker.receive(max_bytes=max_bytes)
        except ChildEndedError as error:
            self.close()
            is_too_slow = error.exit_code == -signal.SIGPROF
            raise _error("takes too long" if is_too_slow else "needs too much memory or has crashed") from None
        except KeyboardInterrupt:  # `chat` goes on after Ctrl-C, and its next request would get the reply to this one
            self.close()
            raise
        return texts

    def close(self) -> None:
        """End the process, if there is one."""
        if self._worker is not None:
            self._worker.close()
            self._worker = None


def _with_parts(message: Message) -> Message:
    return {**message, "content": [{"type": "text", "text": message["content"]}]}


def _start_worker() -> Child:
    variables = {"MALLOC_ARENA_MAX": "1"}  # otherwise the child's second thread reserves 64 MiB of the memory limit
    try:
        return Child("model.data.chat_template_worker:serve", variables=variables, is_silent=True)
    except OSError as error:
        raise DataError(
            f"cannot start a process for the chat template: {error.strerror}; close other programs"
        ) from None


def _error(problem: str) -> DataError:
    return DataError(
        f'the model\'s chat template {problem}; use another model or run, or give the conversations as {{"text": "…"}}'
    )
