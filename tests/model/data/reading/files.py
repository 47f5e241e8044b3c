"""Helpers for the tests of reading."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from model.data.documents import Conversation
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.sources import parse_sources, read_source


def read(
    location: Path | str, answer: str = "", *, prompts: Sequence[str] = (), where: Sequence[str] = ()
) -> tuple[list[Any], str]:
    """All documents, and the report for the user."""
    report = ReadReport()
    reading = ReadOptions.parse(prompt_columns=prompts, answer_column=answer, where=where)
    documents = list(read_source(parse_sources([str(location)])[0], report, reading=reading))
    assert report.total_bytes in (None, report.done_bytes)
    return documents, "\n".join(report.lines())


def jsonl(*records: Any) -> str:
    return "".join(json.dumps(record) + "\n" for record in records)


def written(path: Path, content: str | bytes) -> Path:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def turns(conversation: Conversation) -> list[str]:
    """Each message as "role: content", with a star if it is trained on."""
    return [
        f"{'*' * (index in conversation.answers)}{message['role']}: {message['content']}"
        for index, message in enumerate(conversation.messages)
    ]
