"""Texts that need no download. Each is written as a folder with the subfolders "train" and "heldout"."""

import json
import random
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import torch

from model.data.reading.sources import iter_stdlib

NUM_HELDOUT_DOCUMENTS = 100
DOCUMENT_CHARS = 1000
"""Whole documents are held out. With whole source files, the loss would depend on a few files."""
KINDS = "python", "c++", "logs"
"""Python's standard library, torch's C++ headers, and invented server logs."""
PACKAGES, _PACKAGE_CHARS = "packages", 120_000_000
"""A larger text of about 40M tokens: the first Python sources of the installed packages."""


def short_documents(kind: str) -> Iterator[str]:
    """One of KINDS, or PACKAGES, in chunks of DOCUMENT_CHARS."""
    read: dict[str, Callable[[], Iterator[str]]] = {
        "python": iter_stdlib,
        "c++": _headers,
        "logs": _server_logs,
        PACKAGES: _packages,
    }
    return (text[at : at + DOCUMENT_CHARS] for text in read[kind]() for at in range(0, len(text), DOCUMENT_CHARS))


def write_text(folder: Path, documents: Iterable[str]) -> Path:
    """Write the documents into a new folder, and hold out some from all parts of the text."""
    lines = [json.dumps({"text": text}) + "\n" for text in dict.fromkeys(documents)]
    random.Random(0).shuffle(lines)
    for split, part in (("heldout", lines[:NUM_HELDOUT_DOCUMENTS]), ("train", lines[NUM_HELDOUT_DOCUMENTS:])):
        (folder / split).mkdir(parents=True)
        (folder / split / "text.jsonl").write_text("".join(part))
    return folder


def read_heldout(folder: Path) -> str:
    """The text that `write_text` has held out."""
    return "".join(json.loads(line)["text"] for line in (folder / "heldout" / "text.jsonl").read_text().splitlines())


def write_public_text(folder: Path, kinds: Mapping[str, Path]) -> Path:
    """Copy the held-out text of all kinds into one folder. A run with local data trains its tokenizer on it."""
    for name, kind in kinds.items():
        shutil.copytree(kind / "heldout", folder / name)
    return folder


def _headers() -> Iterator[str]:
    paths = sorted(Path(torch.__path__[0], "include", "torch").rglob("*.h"))
    return (path.read_text(errors="replace") for path in paths)


def _packages() -> Iterator[str]:
    paths = sorted(Path(torch.__path__[0]).parent.rglob("*.py"))
    random.Random(0).shuffle(paths)
    num_chars = 0
    for path in paths:
        yield (text := path.read_text(errors="replace"))
        if (num_chars := num_chars + len(text)) > _PACKAGE_CHARS:
            return


def _server_logs() -> Iterator[str]:
    """Three megabytes of invented requests to a web server."""
    generator = random.Random(0)
    for _ in range(3000):
        seconds = generator.randrange(80_000)
        lines = []
        for _ in range(16):
            seconds += generator.randrange(20)
            time = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
            method, status = generator.choice([("GET", 200), ("GET", 404), ("POST", 201), ("DELETE", 204)])
            table = generator.choice(["users", "orders", "invoices", "products", "reviews"])
            path = f"/api/{table}/{generator.randrange(1000)}"
            lines.append(f'192.0.2.{generator.randrange(256)} [{time}] "{method} {path} HTTP/1.1" {status}\n')
        yield "".join(lines)
