"""Data sets, the index of shards, and which peer trains on which shard."""

import tempfile
from collections import Counter

import numpy as np
import pytest

from model.data.shards import ShardIndex, assigned_shard, build_dataset, decode_tokens, token_dtype
from model.tokenizer import Tokenizer, train_tokenizer
from protocol.errors import DataError
from tests.model.shapes import TEXTS

TOKENIZER = Tokenizer(train_tokenizer(TEXTS, 400))
INDEX = ShardIndex((("ab" * 32, 7), ("cd" * 32, 1 << 40)))


def documents_of(data: bytes) -> list[str]:
    tokens = decode_tokens(data, 400)
    ends = np.flatnonzero(tokens == TOKENIZER.eot_id)
    return [TOKENIZER.decode(part[part != TOKENIZER.eot_id].tolist()) for part in np.split(tokens, ends + 1)]


def test_each_document_is_either_in_a_shard_or_held_out() -> None:
    dataset = build_dataset(TEXTS, TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=2500)
    shards = list(dataset.shards)
    assert len(dataset.heldout) == 2 * 2500
    lengths = [len(shard) for shard in shards]
    assert max(lengths) - 2 * len(lengths) <= min(lengths) <= max(lengths) <= 2000
    trained, heldout = documents_of(b"".join(shards)), documents_of(dataset.heldout)
    assert trained.pop() == ""  # training text ends with an end-of-text token
    start, rest = heldout.pop(), next(text for text in trained if text not in TEXTS)  # of a document that was divided
    trained.remove(rest)
    assert len(heldout) >= 4
    assert sorted([*heldout, start + rest, *trained]) == sorted(TEXTS)


def test_a_single_long_document_is_divided() -> None:
    dataset = build_dataset(["".join(TEXTS)], TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=2500)
    (heldout,), (trained, _) = documents_of(dataset.heldout), documents_of(b"".join(dataset.shards))
    assert heldout + trained == "".join(TEXTS)


def test_the_error_for_a_full_temporary_folder_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    with pytest.raises(DataError, match="No space left on device; free some space, or set TMPDIR"):
        build_dataset(TEXTS, TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=2500)


def test_the_order_of_the_documents_does_not_change_the_data_set() -> None:
    def build(texts: list[str]) -> tuple[list[bytes], bytes]:
        dataset = build_dataset(iter(texts), TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=2500)
        return list(dataset.shards), dataset.heldout

    assert build(TEXTS) == build(TEXTS[::-1])


def test_duplicates_of_heldout_documents_are_not_in_the_training_data() -> None:
    dataset = build_dataset(TEXTS * 3, TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=2500)
    heldout = documents_of(dataset.heldout)
    assert len(heldout) == len(set(heldout))
    assert not set(heldout) & set(documents_of(b"".join(dataset.shards)))


def test_short_documents_are_held_out_before_long_ones() -> None:
    long_text = "".join(TEXTS)
    dataset = build_dataset([long_text, *TEXTS[:40]], TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=1000)
    assert long_text in documents_of(b"".join(dataset.shards))


def test_too_little_text_is_refused() -> None:
    with pytest.raises(DataError, match="add text"):  # duplicates cannot be held out and trained on
        build_dataset(TEXTS[:2] * 40, TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=2500)
    with pytest.raises(DataError, match="add text"):
        build_dataset([], TOKENIZER, vocab_size=400, shard_tokens=1000, heldout_tokens=17)


@pytest.mark.parametrize(("vocab_size", "kind"), [(1024, "<u2"), (65_536, "<u2"), (65_537, "<u4")])
def test_tokens_are_stored_in_two_bytes_if_the_vocabulary_allows_it(vocab_size: int, kind: str) -> None:
    assert token_dtype(vocab_size) == np.dtype(kind)


def test_token_data_with_unknown_tokens_or_an_odd_length_is_refused() -> None:
    data = np.array([0, 399, 400], dtype="<u2").tobytes()
    assert decode_tokens(data, 401).tolist() == [0, 399, 400]
    with pytest.raises(DataError, match="outside"):
        decode_tokens(data, 400)
    with pytest.raises(DataError, match="cut off"):
        decode_tokens(data[:-1], 401)
    assert decode_tokens(b"", 400).size == 0


@pytest.mark.parametrize(
    "data",
    [
        b"",
        INDEX.pack()[:-1],
        INDEX.pack() + b"\0",
        b"x" + INDEX.pack()[1:],
        INDEX.pack()[:16] + b"\0\0\0\0",
        INDEX.pack()[:16] + b"\xff\xff\xff\xff" + INDEX.pack()[20:],
        INDEX.pack()[:-8] + bytes(8),
    ],
)
def test_a_malformed_index_is_refused(data: bytes) -> None:
    with pytest.raises(DataError, match="index"):
        ShardIndex.unpack(data)


def test_shards_are_assigned_evenly_and_the_same_in_every_version() -> None:
    # Another number here would mean that peers of published runs train on other data than before.
    assert assigned_shard("run", "peer", 3, 0, 1000) == 21
    drawn = Counter(assigned_shard("run", f"peer{i}", r, r % 3, 8) for i in range(20) for r in range(100))
    assert set(drawn) == set(range(8))
    assert max(drawn.values()) < 1.25 * 2000 / 8
