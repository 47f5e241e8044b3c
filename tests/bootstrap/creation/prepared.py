"""Prepares the data of a tiny run without options for its sizes, and reads the result as text."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from bootstrap.creation.new_run import make_run, run_data
from bootstrap.creation.run_data import RunData
from llm_node.cli.reports.data_report import data_lines
from model.data.shards import ShardIndex, between_boundaries, decode_tokens
from model.data.tokenizer import Tokenizer
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from tests.bootstrap.creation.requests import request
from tests.model.data.reading.files import jsonl
from tests.node.runs import TINY

SHAPE = {name: value for name, value in TINY.items() if name.startswith("model.")} | {
    "model.vocab_size": 264,
    "model.max_sequence_tokens": 2048,
}


@dataclass
class Prepared:
    manifest: Manifest
    data: RunData
    report: str
    trained: str
    heldout: str
    private: str


def prepare(folder: Path, *sources: Path | str, **changes: Any) -> Prepared:
    fields: dict[str, Any] = {"data": [*map(str, sources)], "heldout_tokens": 0, "overrides": SHAPE} | changes
    asked = request(folder, **fields)
    store = BlobStore(folder / "blobs")
    (private := folder / "private").mkdir(exist_ok=True)
    data = run_data(asked)
    made = make_run(asked, store, data=data, private=private)
    tokenizer = Tokenizer.of_run(store.read(made.tokenizer_blob), made.tokenizer)

    def text(blobs: list[bytes]) -> str:
        parts = between_boundaries(decode_tokens(b"".join(blobs), made.model.vocab_size))
        return "".join(tokenizer.decode(np.maximum(part, ~part).tolist(), with_special=True) for part in parts)

    shards = ShardIndex.unpack(store.read(BlobId(made.data.index))).entries if made.data.index else ()
    return Prepared(
        made,
        data,
        report="\n".join([*data.notes, *data_lines(made, data.results, store)]),
        trained=text([store.read(BlobId(blob)) for blob, _ in shards]),
        heldout=text([store.read(BlobId(made.data.heldout))]),
        private=text([path.read_bytes() for path in private.glob(f"{made.data.heldout}.tokens")]),
    )


def pairs(num: int, word: str = "Answer") -> list[dict[str, Any]]:
    """Each answer has `word` once, and each question has it in lower case."""
    return [{"prompt": f"What is {word.lower()} {number}?", "completion": f"{word} {number}."} for number in range(num)]


def write_records(path: Path, records: list[dict[str, Any]]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(jsonl(*records))
    return path
