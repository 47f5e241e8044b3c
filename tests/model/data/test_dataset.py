"""Dividing documents into shards and a held-out set."""

import tempfile

import numpy as np
import pytest

from model.data.dataset import add_training_chunks
from model.data.mixing import training_sizes
from model.data.shards import boundary, decode_tokens
from model.data.token_file import temporary_token_file
from protocol.errors import DataError
from tests.model.data.chats import SIMPLE, TOKENIZER, conversation
from tests.model.data.datasets import build_dataset
from tests.model.shapes import TEXTS


def documents_of(data: bytes) -> list[str]:
    tokens = decode_tokens(data, 400)
    ends = np.flatnonzero(tokens == TOKENIZER.eot_id)
    return [TOKENIZER.decode(part[part != TOKENIZER.eot_id].tolist()) for part in np.split(tokens, ends + 1)]


def test_each_document_is_either_in_a_shard_or_held_out() -> None:
    dataset = build_dataset(TEXTS, TOKENIZER, shard_tokens=1000, heldout_tokens=2500)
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
    dataset = build_dataset(["".join(TEXTS)], TOKENIZER, shard_tokens=1000, heldout_tokens=2500)
    (heldout,), (trained, _) = documents_of(dataset.heldout), documents_of(b"".join(dataset.shards))
    assert heldout + trained == "".join(TEXTS)


def test_the_error_for_a_full_temporary_folder_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    with pytest.raises(DataError, match="No space left on device; free some space, or set TMPDIR"):
        build_dataset(TEXTS, TOKENIZER, shard_tokens=1000, heldout_tokens=2500)


def test_the_order_of_the_documents_does_not_change_the_dataset() -> None:
    def build(texts: list[str]) -> tuple[list[bytes], bytes]:
        dataset = build_dataset(iter(texts), TOKENIZER, shard_tokens=1000, heldout_tokens=2500)
        return list(dataset.shards), dataset.heldout

    assert build(TEXTS) == build(TEXTS[::-1])


def test_duplicates_of_heldout_documents_are_not_in_the_training_data() -> None:
    dataset = build_dataset(TEXTS * 3, TOKENIZER, shard_tokens=1000, heldout_tokens=2500)
    heldout = documents_of(dataset.heldout)
    assert len(heldout) == len(set(heldout))
    assert not set(heldout) & set(documents_of(b"".join(dataset.shards)))


def test_short_documents_are_held_out_before_long_ones() -> None:
    long_text = "".join(TEXTS)
    dataset = build_dataset([long_text, *TEXTS[:40]], TOKENIZER, shard_tokens=1000, heldout_tokens=1000)
    assert long_text in documents_of(b"".join(dataset.shards))


def test_duplicates_are_trained_only_once() -> None:
    once, thrice = (build_dataset(TEXTS * n, TOKENIZER, shard_tokens=1000, heldout_tokens=2500) for n in (1, 3))
    assert thrice == once


def test_no_conversation_is_divided_between_shards_or_between_training_and_the_held_out_set() -> None:
    chats = [conversation(f"Question {number}?", "answer " * (number % 9 + 1)) for number in range(200)]
    dataset = build_dataset(chats, TOKENIZER, shard_tokens=500, heldout_tokens=301, template=SIMPLE)
    assert len(dataset.shards) > 10
    for shard in dataset.shards:
        tokens = decode_tokens(shard, 400)
        places = np.flatnonzero(tokens == boundary(tokens.dtype))
        assert places[[0, -1]].tolist() == [0, len(tokens) - 1]
        assert (np.diff(places)[1::2] == 1).all(), "each conversation has both boundaries"
        assert abs(len(tokens) - 500) < 100


@pytest.mark.parametrize(
    ("available", "weights", "expected"),
    [
        ([300, 700], [0.3, 0.7], [300, 700]),
        ([100, 300], [1, 1], [300, 300]),  # the small source is repeated, and nothing is left out
        ([100, 10**6], [0.2, 0.8], [400, 1600]),  # but at most four times
    ],
)
def test_weights_hold_in_tokens(available: list[int], weights: list[float], expected: list[int]) -> None:
    assert training_sizes(available, weights) == expected


def test_a_source_without_documents_is_not_repeated_forever() -> None:
    with temporary_token_file(2) as file:
        assert add_training_chunks(file, 0, heldout=[], num_tokens=10, chunk_tokens=10) == 0
