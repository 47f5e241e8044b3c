"""Sentences that contain names and commands. They keep their parts, so that no reader has to parse the wording.

Peers choose their own names. So a template is split at its backticks first, and the names are inserted afterwards.
"""

from string import Formatter
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, computed_field

from protocol.helpers.safe_text import printable
from protocol.wire.messages import Message

MAX_PARTS = 24


class Name(str):
    """Marks a value for `parts_of` as a name that a peer or the organiser has chosen."""

    __slots__ = ()


class Part(Message):
    """One part of a sentence. Its text has no markup."""

    kind: Literal["words", "name", "command"]
    text: Annotated[str, Field(max_length=512), AfterValidator(printable)]


class Sentence(Message):
    """One or more sentences for people."""

    parts: Annotated[list[Part], Field(max_length=MAX_PARTS)]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def text(self) -> str:
        """The parts as one line, with commands in backticks."""
        return text_of(self.parts)


def parts_of(template: str, /, **values: object) -> list[Part]:
    """Fill a template of `str.format`, whose commands are in backticks. All text from others must be among the `values`."""
    parts = []
    for index, chunk in enumerate(template.split("`")):
        if index % 2:
            parts.append(Part(kind="command", text=chunk.format_map(values)))
            continue
        words = ""
        for literal, field, spec, _ in Formatter().parse(chunk):
            words += literal
            if field is not None and isinstance(value := values[field], Name):
                parts += [Part(kind="words", text=words), Part(kind="name", text=str(value))]
                words = ""
            elif field is not None:
                words += format(values[field], spec or "")
        parts.append(Part(kind="words", text=words))
    return [part for part in parts if part.text]


def text_of(parts: list[Part]) -> str:
    """See `Sentence.text`."""
    return "".join(f"`{part.text}`" if part.kind == "command" else part.text for part in parts)
