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


def pdf(*pages: str, trailer: str = "") -> bytes:
    """Each page is given by its lines. An empty page is like a scan."""
    kids = " ".join(f"{3 + 2 * number} 0 R" for number in range(len(pages)))
    objects = ["<</Type/Catalog/Pages 2 0 R>>", f"<</Type/Pages/Kids[{kids}]/Count {len(pages)}>>"]
    font = "<</Font<</F<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>>>>>"
    for page in pages:
        stream = "BT /F 12 Tf 14 TL 50 700 Td " + "".join(f"({line}) Tj T* " for line in page.splitlines()) + "ET"
        objects.append(
            f"<</Type/Page/Parent 2 0 R/MediaBox[0 0 600 800]/Resources{font}/Contents {len(objects) + 2} 0 R>>"
        )
        objects.append(f"<</Length {len(stream)}>>stream\n{stream}\nendstream")
    return pdf_of(objects, trailer)


def pdf_of(objects: list[str], trailer: str = "") -> bytes:
    body = "".join(f"{number} 0 obj\n{content}\nendobj\n" for number, content in enumerate(objects, 1))
    return f"%PDF-1.3\n{body}trailer<</Root 1 0 R{trailer}>>\n%%EOF".encode("cp1252")
