"""The format of shards, the index of shards, and which peer trains on which shard."""

import numpy as np
import pytest

from model.data.shards import ShardIndex, decode_tokens, token_dtype
from protocol.errors import DataError

INDEX = ShardIndex((("ab" * 32, 7), ("cd" * 32, 1 << 40)))


@pytest.mark.parametrize(("vocab_size", "kind"), [(1024, "<i2"), (32_767, "<i2"), (32_768, "<i4")])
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


def test_tokens_that_are_not_trained_must_be_in_the_vocabulary_too() -> None:
    data = np.array([-32_768, ~0, ~400], dtype="<i2").tobytes()
    assert decode_tokens(data, 401).tolist() == [-32_768, -1, -401]
    with pytest.raises(DataError, match="outside"):
        decode_tokens(data, 400)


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
