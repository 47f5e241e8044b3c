"""Training and loading tokenizers."""

import hashlib
import json
import os
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from model.data.reading.sources import iter_stdlib
from model.data.reading.text import sample_texts
from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from protocol.errors import DataError
from tests.model.shapes import HINDI, TEXTS

DATA = train_tokenizer(TEXTS, 400)
TOKENIZER = Tokenizer(DATA)


def test_the_vocabulary_has_the_requested_size_and_shortens_text() -> None:
    assert TOKENIZER.vocab_size == 400
    assert 0 <= TOKENIZER.eot_id < 400
    ids = TOKENIZER.encode(TEXTS[3])
    assert len(ids) < 0.6 * len(TEXTS[3].encode())
    assert TOKENIZER.eot_id not in ids
    assert TOKENIZER.encode_many(TEXTS[:5]) == [TOKENIZER.encode(text) for text in TEXTS[:5]]


@pytest.mark.slow
@given(st.text(max_size=200))
@settings(max_examples=100)
def test_any_text_can_be_encoded_and_decoded(text: str) -> None:
    assert TOKENIZER.decode(TOKENIZER.encode(text)) == text


@pytest.mark.parametrize("text", [HINDI, "தமிழ் மொழி", "น้ำ ที่นี่", "re\u0301sume\u0301"])
def test_combining_marks_do_not_split_words(text: str) -> None:
    assert len(Tokenizer(train_tokenizer([text], 400)).encode(text)) == len(text.split())


def test_the_name_of_the_end_of_text_token_is_encoded_as_ordinary_text() -> None:
    text = f"GPT-2 ends a document with {END_OF_TEXT} and begins another."
    tokenizer = Tokenizer(train_tokenizer([text * 50, *TEXTS], 400))
    for ids in (tokenizer.encode(text), *tokenizer.encode_many([text])):
        assert tokenizer.eot_id not in ids
        assert tokenizer.decode(ids) == text


def test_a_long_line_without_spaces_gives_tokens_of_moderate_length() -> None:
    """With longer tokens, training a tokenizer would take minutes per megabyte."""
    tokenizer = Tokenizer(train_tokenizer(["=" * 50_000, *TEXTS], 400))
    assert max(len(tokenizer.decode([token])) for token in range(400)) <= 256
    assert tokenizer.decode(tokenizer.encode("=" * 50_000)) == "=" * 50_000


@pytest.mark.slow
def test_training_is_deterministic_across_processes_and_thread_counts() -> None:
    sample = sample_texts(iter_stdlib, 1 << 20)
    code = (
        "import hashlib, json, sys; from model.data.tokenizer import train_tokenizer;"
        "print(hashlib.sha256(train_tokenizer(json.load(sys.stdin), 1024)).hexdigest())"
    )
    environment = os.environ | {"RAYON_NUM_THREADS": "1", "PYTHONHASHSEED": "5"}
    run = subprocess.run(  # a new process has another hash seed and thread pool
        [sys.executable, "-c", code],
        input=json.dumps(sample),
        capture_output=True,
        text=True,
        check=True,
        env=environment,
    )
    assert run.stdout.strip() == hashlib.sha256(train_tokenizer(sample, 1024)).hexdigest()


@pytest.mark.parametrize(("texts", "vocab_size"), [(TEXTS[:3], 257), (["a"], 60_000)])
def test_a_vocabulary_without_a_merge_is_refused(texts: list[str], vocab_size: int) -> None:
    with pytest.raises(DataError, match="token"):
        train_tokenizer(texts, vocab_size)


def _without_end_of_text() -> bytes:
    document = json.loads(DATA)
    document["added_tokens"] = []
    document["model"]["vocab"]["<other>"] = document["model"]["vocab"].pop(END_OF_TEXT)
    return json.dumps(document).encode()


@pytest.mark.parametrize(
    "data",
    [b"", b"{}", b"\xff\xfe\x00", DATA[:-20], b"[" * 100_000, _without_end_of_text(), b" " * (33 << 20)],
    ids=["empty", "no model", "not text", "cut off", "deep", "no end of text", "too long"],
)
def test_a_malformed_tokenizer_is_refused_in_one_line(data: bytes) -> None:
    with pytest.raises(DataError) as caught:
        Tokenizer(data)
    assert "\n" not in str(caught.value)
