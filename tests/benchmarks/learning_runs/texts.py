"""Texts that need no download. Each is written as a folder with the subfolders "train" and "heldout"."""

import json
import random
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from tests.benchmarks.speedup_runs.setup import short_documents

NUM_HELDOUT_DOCUMENTS = 100


def write_text(folder: Path, documents: Iterable[str]) -> Path:
    """Write the documents into a new folder, and hold out some from all parts of the text."""
    lines = [json.dumps({"text": each}) + "\n" for each in dict.fromkeys(documents)]
    random.Random(0).shuffle(lines)
    for split, part in (("heldout", lines[:NUM_HELDOUT_DOCUMENTS]), ("train", lines[NUM_HELDOUT_DOCUMENTS:])):
        (folder / split).mkdir(parents=True)
        (folder / split / "text.jsonl").write_text("".join(part))
    return folder


def write_kinds(folder: Path, *, data: Path) -> dict[str, Path]:
    """The folders of three kinds of text, by name. The first one is `data`."""
    return {
        "data": data,
        "c++": write_text(folder / "c++", short_documents("c++")),
        "logs": write_text(folder / "logs", _server_logs()),
    }


def write_public_text(folder: Path, kinds: Mapping[str, Path]) -> Path:
    """Copy the held-out text of all kinds into one folder. A run with local data trains its tokenizer on it."""
    for name, kind in kinds.items():
        shutil.copytree(kind / "heldout", folder / name)
    return folder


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
