"""Conversations that a file repeats on purpose, and refusals that say what was read."""

import re
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from model.data.local_data import read_local_data, split_local_data
from model.data.reading.options import DEFAULT_READING
from model.data.sequence_length import length_limit
from model.data.tokenizer import Tokenizer
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.model.data.reading.files import written

pytestmark = pytest.mark.slow
RECORDS = pairs(100, "Fine") + pairs(60, "Fraud") * 13


def check_weights(trained_text: str, heldout_text: str) -> None:
    trained, held = (Counter(re.findall(r"(?:Fine|Fraud) \d+\.", text)) for text in (trained_text, heldout_text))
    assert {(answer.split()[0], count) for answer, count in trained.items()} == {("Fine", 1), ("Fraud", 13)}
    assert {(answer.split()[0], count) for answer, count in held.items()} == {("Fine", 1), ("Fraud", 1)}
    assert len(trained) + len(held) == len(trained | held) == 160


def test_copies_are_trained_as_often_as_given_and_are_held_out_together(tmp_path: Path) -> None:
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", RECORDS))
    check_weights(made.trained, made.heldout)
    assert "duplicates dropped: 0" in made.report
    assert "remove the copies: 720" in made.report


def test_copies_in_local_data_are_trained_too(tmp_path: Path) -> None:
    path = write_records(tmp_path / "a.jsonl", RECORDS)
    run = prepare(tmp_path, path).manifest
    tokenizer_json = BlobStore(tmp_path / "blobs").read(run.tokenizer_blob)
    local = read_local_data(path, run, tokenizer_json, reading=DEFAULT_READING, limit=length_limit(run))
    split = split_local_data(local.documents, sequence_tokens=local.sequence_tokens)
    check_weights(*(Tokenizer(tokenizer_json).decode(part[part >= 0].tolist()) for part in map(np.array, split[:2])))


def test_a_refusal_for_too_little_data_says_what_was_read(tmp_path: Path) -> None:
    path = written(tmp_path / "a.csv", "id,text\n1,Short\n" + "2,with, a comma\n" * 300)
    with pytest.raises(
        UserError, match=r"has only .* a\.csv: Read 1 record .*skipped 300 records .*not as many fields"
    ):
        prepare(tmp_path, path)
