"""Turns text that has the markers of the run's chat template back into messages.

trl joins a prompt and its completion without a template, so its users format both themselves. Wrapping such text again
would train markers that no user sends. Training it as it is would skip the checks of samples.py, and would leave no
question to score. So the markers are removed, and the template writes them once.

The markers are found by rendering a conversation. They are compared without their white space, and with any date.

    opening   all that the template writes before the first question, such as a default system prompt
    header    what begins a message: `<|im_start|>user`
    closer    a token that ends a message: `<|im_end|>`
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from model.data.chat_template import ChatTemplate, Message, RenderRequest
from model.data.documents import Conversation
from model.data.reading.report import UnusableRecordError, quote_name
from model.data.tokenizer import Tokenizer

_TEXT = "TEXT0X"
_SYSTEM, _USER, _ANSWER = ({"role": role, "content": _TEXT} for role in ("system", "user", "assistant"))
_DATE = r"\d{4}-\d\d-\d\d|\d\d? [A-Z][a-z]+ \d{4}"
_THINKING = re.compile(r"</?think>.*", re.DOTALL)
_EMPTY_REASONING = re.compile(r"\A\s*+(<think>\s*+)?</think>\s*|\A\s*+<think>\s*+(?!.*</think>)", re.DOTALL)
_MAX_HEADER_CHARS = 100
_NEVER = "(?!)"


class Markers:
    """The markers of one chat template.

    Raises:
        DataError: the template has exceeded a limit.
    """

    def __init__(self, template: ChatTemplate, tokenizer: Tokenizer) -> None:
        probes = [_USER, _ANSWER, _USER, _ANSWER], [_SYSTEM, _USER, _ANSWER]
        chat, with_system = ((text or "").split(_TEXT) for text in template.render_all([*map(RenderRequest, probes)]))
        opening, before_answer, before_question, _, ending = chat if len(chat) == 5 else [""] * 5
        before_system, after_system, *_ = with_system if len(with_system) == 4 else [""] * 2
        before_answer = _THINKING.sub("", before_answer)
        added = [name for token in tokenizer.added_ids if (name := tokenizer.name(token)).strip()]
        self._closers = {*tokenizer.end_tokens, tokenizer.begin_of_text, *filter(ending.__contains__, added)} - {""}
        tokens = self._closers.union(filter((before_answer + before_question).__contains__, added))
        self._token = re.compile("|".join(map(re.escape, sorted(tokens, key=lambda name: (-len(name), name)))))
        self._word = re.compile(rf"{self._token.pattern}|{_DATE}|\w+|\S")
        self._has_spaces = before_answer[:1].isspace()
        """Whether the template writes white space after the text of a message."""
        headers = {"user": self._header_in(before_question), "assistant": self._header_in(before_answer)}
        system = headers["user"].replace("user", "system").replace("User", "System").replace("USER", "SYSTEM")
        if system != headers["user"] and system.strip() in before_system:
            headers["system"] = system
        if len(set(headers.values())) < len(headers) or max(map(len, headers.values())) > _MAX_HEADER_CHARS:
            headers = {}
        self._header = re.compile("|".join(f"(?P<{r}>{self._pattern(text)})" for r, text in headers.items()) or _NEVER)
        self._user_header = headers.get("user", "")
        self._opening = re.compile(self._pattern(self._header_in(opening)))
        self._before_system = re.compile(self._pattern(self._header_in(before_system)))
        self._has_bare_system = bool(after_system.strip()) and before_system.strip() in ("", tokenizer.begin_of_text)
        """Whether a system prompt has no header, as in DeepSeek's template."""
        self._after_system = re.compile(self._pattern(after_system))

    def _header_in(self, text: str) -> str:
        """The text without the closers before it. In GLM's template, a header is itself the closer of an answer."""
        text = text.lstrip()
        start = 0
        for token in self._token.finditer(text):
            if token[0] not in self._closers or text[start : token.start()].strip() or not text[token.end() :].strip():
                break
            start = token.end()
        return text[start:].lstrip()

    def _pattern(self, text: str) -> str:
        """It matches the text with any white space inside, and with or without the white space at its end."""
        if not (words := self._word.findall(text)):
            return _NEVER
        inside = r"\s*+".join(f"(?:{_DATE})" if re.fullmatch(_DATE, word) else re.escape(word) for word in words)
        boundary = r"\b" if words[-1][-1].isalnum() else ""
        return inside + boundary + "".join(f"{re.escape(char)}?" for char in text[len(text.rstrip()) :])

    def remove(self, conversation: Conversation) -> Conversation:
        """A conversation without markers is returned as it is. The turns inside a formatted prompt are not trained.

        Raises:
            UnusableRecordError: a marker remains in a trained answer, or in a message that is formatted.
        """
        if not any(self._may_have_markers(message["content"]) for message in conversation.messages):
            return conversation
        given = self._with_whole_headers(conversation.messages)
        messages: list[Message] = []
        answers = []
        beginning = ""
        for number, message in enumerate(given):
            parts = self._split(message)
            if message["role"] == "assistant" and beginning:
                parts[0] = {**parts[0], "content": beginning + parts[0]["content"]}
            opens_answer = parts[-1]["role"] == "assistant" != message["role"] and number + 1 < len(given)
            beginning = parts.pop()["content"] if opens_answer and given[number + 1]["role"] == "assistant" else ""
            for part in parts:
                if part["role"] == "assistant" and part != message:
                    part = {**part, "content": _EMPTY_REASONING.sub("", part["content"])}
                if number in conversation.answers and part["role"] == "assistant":
                    self._check(part["content"])
                    answers += [len(messages)] * bool(part["content"].strip() or "tool_calls" in part)
                messages.append(part)
        if messages == conversation.messages:
            return conversation
        if not any(message["role"] == "user" and message["content"].strip() for message in messages):
            raise UnusableRecordError("the question is empty")
        return replace(conversation, messages=[*map(dict, messages)], answers=tuple(answers))

    def _may_have_markers(self, text: str) -> bool:
        return bool(self._token.search(text) or self._header.search(text))

    def _with_whole_headers(self, messages: Sequence[Message]) -> list[Message]:
        """A completion may begin with the rest of its prompt's last header, such as a space or the name of a channel."""
        result = [*messages]
        for number, (prompt, answer) in enumerate(pairwise(messages)):
            if (prompt["role"], answer["role"]) == ("user", "assistant") and self._may_have_markers(prompt["content"]):
                ending = prompt["content"][-_MAX_HEADER_CHARS:]
                for header in self._header.finditer(ending + answer["content"][:_MAX_HEADER_CHARS]):
                    if header.lastgroup == "assistant" and header.start() < len(ending) < header.end():
                        size = header.end() - len(ending)
                        result[number] = {**prompt, "content": prompt["content"] + answer["content"][:size]}
                        result[number + 1] = {**answer, "content": answer["content"][size:]}
        return result

    def _split(self, message: Message) -> list[Message]:
        """The messages in one that is formatted. One that only mentions a marker stays as it is."""
        content = message["content"]
        if message["role"] == "tool" or not self._may_have_markers(content):
            return [message]
        begins_with_token = self._token.match(content.lstrip())
        text = self._header_in(content) if begins_with_token and not self._header.match(content) else content
        system, text = self._without_opening(text) if message["role"] != "assistant" else ("", text)
        headers = self._headers_in(text, role=message["role"])
        if not (headers or begins_with_token or self._without_closers(text) != text):
            return [message]
        parts: list[Message] = [{"role": "system", "content": system}] if system else []
        parts += self._parts(message, text, headers)
        for part in parts:
            self._check(part["content"])
        return parts or [{**message, "content": ""}]

    def _without_opening(self, text: str) -> tuple[str, str]:
        """The system prompt in the opening, and the text with only the user's header in place of the opening."""
        if found := self._opening.match(text):
            return "", self._user_header + text[found.end() :]
        if (before := self._before_system.match(text)) and (after := self._after_system.search(text, before.end())):
            return text[before.end() : after.start()].strip(), self._user_header + text[after.end() :]
        return "", text

    def _headers_in(self, text: str, *, role: str) -> list[re.Match[str]]:
        """Empty unless the text begins or ends with one. A header of plain words, such as `User:`, can be ordinary text."""
        if not (headers := [*self._header.finditer(text)]):
            return []
        begins = not text[: headers[0].start()].strip()
        opens_answer = headers[-1].lastgroup == "assistant" != role
        ends = opens_answer and not _EMPTY_REASONING.sub("", text[headers[-1].end() :]).strip()
        if any(self._token.search(header[0]) for header in headers):
            return headers if begins or ends else []
        if role == "assistant":
            return headers[:1] if begins and headers[0].lastgroup == role else []
        return headers if begins and (ends or (len(headers) == 1 and headers[0].lastgroup == role)) else []

    def _parts(self, message: Message, text: str, headers: Sequence[re.Match[str]]) -> Iterator[Message]:
        """The first part with the role of the message keeps its other fields, such as tool calls."""
        roles = [message["role"], *(header.lastgroup for header in headers)]
        if self._has_bare_system and roles[:2] == ["user", "user"]:
            roles[0] = "system"
        starts = [0, *(header.end() for header in headers)]
        ends = [*(header.start() for header in headers), len(text)]
        fields = {message["role"]: message}
        for role, start, end in zip(roles, starts, ends, strict=True):
            content = text[start:end].rstrip() if self._has_spaces and end < len(text) else text[start:end]
            if (content := self._without_closers(content)).strip():
                yield {**fields.pop(role, {}), "role": role, "content": content}

    def _without_closers(self, text: str) -> str:
        end = len(text)
        for token in reversed([*self._token.finditer(text)]):
            if token[0] not in self._closers or text[token.end() : end].strip():
                break
            end = token.start()
        return text[:end].rstrip() if self._has_spaces and end < len(text) else text[:end]

    def _check(self, text: str) -> None:
        if token := self._token.search(text):
            raise UnusableRecordError(
                f"the text has a marker of the model's chat template inside a message: {quote_name(token[0])}; remove "
                "the markers, and give the conversation as messages"
            )
