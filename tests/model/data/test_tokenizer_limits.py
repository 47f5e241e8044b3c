"""A small tokenizer.json cannot take much memory."""

import base64
import json
from typing import Any

import pytest

from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from model.data.tokenizer_limits import checked_document
from protocol.errors import DataError
from tests.model.shapes import TEXTS

DOCUMENT = json.loads(train_tokenizer(TEXTS, 260))
DOUBLE = {"type": "Replace", "pattern": {"String": "q"}, "content": "qq"}
TEXT = {"Sequence": {"id": "A", "type_id": 0}}
END = {"SpecialToken": {"id": END_OF_TEXT, "type_id": 0}}


def padding(**changes: Any) -> dict[str, Any]:
    usual = {"strategy": "BatchLongest", "direction": "Right", "pad_id": 0, "pad_type_id": 0, "pad_token": END_OF_TEXT}
    return usual | changes


def template(pieces: list[Any], *, num_ids: int = 1) -> dict[str, Any]:
    special = {END_OF_TEXT: {"id": END_OF_TEXT, "ids": [0] * num_ids, "tokens": [END_OF_TEXT] * num_ids}}
    return {"type": "TemplateProcessing", "single": pieces, "pair": pieces, "special_tokens": special}


def with_long_tokens(count: int) -> list[dict[str, Any]]:
    usual = DOCUMENT["added_tokens"][0] | {"normalized": True, "special": False}
    long = [usual | {"id": 260 + n, "content": f"{n}" + "q" * 4000} for n in range(count)]
    return [*DOCUMENT["added_tokens"], *long]


def replacement_table(replacement: bytes) -> dict[str, Any]:
    table = (1024).to_bytes(4, "little") + b"\1" * 1024 + replacement + b"\0"
    return {"type": "Precompiled", "precompiled_charsmap": base64.b64encode(table).decode()}


def loaded(**changes: Any) -> Tokenizer:
    return Tokenizer(json.dumps(DOCUMENT | changes).encode())


@pytest.mark.parametrize(
    "changes",
    [
        {"padding": padding(strategy={"Fixed": 200_000})},
        {"padding": padding(pad_to_multiple_of=200_000)},
        {"normalizer": {"type": "Sequence", "normalizers": [DOUBLE] * 40}},
        {"normalizer": {"type": "Sequence", "normalizers": [{"type": "ByteLevel"}] * 40}},
        {"normalizer": DOUBLE | {"pattern": {"Regex": ""}, "content": "q" * 1000}},
        {"normalizer": {"type": "Prepend", "prepend": "q" * 1000}},
        {"normalizer": replacement_table(b"q" * 1000)},
        {"decoder": {"type": "Sequence", "decoders": [DOUBLE] * 40}},
        {"post_processor": template([TEXT] * 1000)},
        {"post_processor": template([END] * 30, num_ids=30)},
        {"post_processor": {"type": "Sequence", "processors": [template([TEXT] * 2)] * 2}},
        {"normalizer": {"normalizers": [DOUBLE] * 40}},
        {"normalizer": DOUBLE | {"type": "Split", "content": "q" * 1000}},
        {"normalizer": {"type": "Fuse", "prepend": "q" * 1000}},
        {"decoder": DOUBLE | {"type": "NFC", "content": "q" * 1000}},
        {"post_processor": template([TEXT] * 1000) | {"type": "Sequence", "processors": []}},
        {"normalizer": DOUBLE | {"content": "q" * 60}, "added_tokens": with_long_tokens(20)},
        {"model": DOCUMENT["model"] | {"vocab": DOCUMENT["model"]["vocab"] | {"q" * 5000: 260}}},
    ],
)
def test_a_tokenizer_that_could_make_a_short_text_huge_is_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(DataError, match="could use up the memory"):
        loaded(**changes)


def test_texts_are_neither_padded_nor_cut() -> None:
    cut = {"direction": "Right", "max_length": 3, "strategy": "LongestFirst", "stride": 2}
    tokenizer = loaded(padding=padding(strategy={"Fixed": 100}), truncation=cut)
    assert tokenizer.encode("Some words") == loaded().encode("Some words")


def test_a_large_table_of_short_replacements_is_accepted() -> None:
    assert checked_document(json.dumps(DOCUMENT | {"normalizer": replacement_table(b"qq\0" * 1000)}).encode())


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"model": DOCUMENT["model"] | {"merges": [["no", "token"]]}}, "cannot be read"),
        ({"normalizer": {"type": "Precompiled", "precompiled_charsmap": ""}}, "cannot be read"),  # Rust panics
        ({"model": DOCUMENT["model"] | {"vocab": DOCUMENT["model"]["vocab"] | {"qq": 999}}}, "has gaps"),
    ],
)
def test_an_inconsistent_tokenizer_is_refused(changes: dict[str, Any], problem: str) -> None:
    with pytest.raises(DataError, match=problem):
        loaded(**changes)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"model": {"type": "BPE", "vocab": {"<|endoftext|>": 0, "a": 0, "b": 2}, "merges": []}}, "has gaps"),
        ({"post_processor": {"type": "BertProcessing", "sep": ["a", 1], "cls": ["b", 2**31]}}, "not in its vocabulary"),
        ({"model": {"type": "WordLevel", "vocab": {"<|endoftext|>": 0}, "unk_token": "missing"}}, "fails on a text"),
        ({"pre_tokenizer": {"type": "FixedLength", "length": 0}}, "fails on a text"),
    ],
)
def test_a_wrong_file_that_the_library_loads_gives_one_line(change: dict[str, object], problem: str) -> None:
    with pytest.raises(DataError, match=problem):
        Tokenizer(json.dumps(DOCUMENT | change).encode()).encode("text")
