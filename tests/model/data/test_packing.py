"""Sequences made of conversations."""

import numpy as np
import pytest
import torch

from model.data.batch_format import START, positions, token_ids
from model.data.batches import Windows, heldout_batches, num_targets
from model.data.packing import pack
from model.data.shards import Tokens
from protocol.errors import DataError

BOUNDARY = -32_768


def stored(*lengths: int) -> Tokens:
    """Conversation n has two tokens ~n as its question, and then tokens n."""
    parts = [[BOUNDARY, ~n, ~n, *[n] * (length - 2), BOUNDARY] for n, length in enumerate(lengths, start=1)]
    return np.concatenate(parts).astype("<i2")


def test_each_answer_is_in_one_sequence_with_its_question_and_little_is_padding() -> None:
    lengths = np.random.default_rng(0).integers(3, 40, 500).tolist()
    packed = pack(stored(*lengths), 65)
    for n, length in enumerate(lengths, start=1):
        (row,) = packed[(packed == n).any(axis=1)]
        start = int(np.argmax(row == ~(n + START)))
        assert row[start : start + length].tolist() == [~(n + START), ~n, *[n] * (length - 2)]
    assert sum(lengths) > 0.98 * packed.size


def test_short_conversations_also_begin_sequences() -> None:
    packed = pack(stored(7, 7, 7, 7, 3, 3, 3, 3), 10)
    assert sorted(~packed[:, 0] - START > 4) == [False, False, True, True]


def test_a_long_conversation_is_cut_and_parts_without_an_answer_are_left_out() -> None:
    tokens = np.array([BOUNDARY, *[~1] * 6, *range(10, 17), BOUNDARY], "<i2")
    assert pack(tokens, 5).tolist() == [[~(1 + START), 10, 11, 12, 13], [~(14 + START), 15, 16, ~START, ~0]]


def test_plain_text_between_conversations_is_trained() -> None:
    tokens = np.concatenate([np.arange(20, 24, dtype="<i2"), stored(4)])
    assert pack(tokens, 8).tolist() == [[~(20 + START), 21, 22, 23, ~(1 + START), ~1, 1, 1]]


def test_a_batch_has_the_ids_and_positions_of_its_conversations_and_of_its_padding() -> None:
    (batch,) = heldout_batches(stored(4, 3), sequence_tokens=8, num_sequences=1)
    assert token_ids(batch).tolist() == [[1, 1, 1, 1, 2, 2, 2, 0, 0]]
    assert positions(batch).tolist() == [[0, 1, 2, 3, 0, 1, 2, 0, 1]]


def test_training_testing_and_secret_draws_use_each_packed_sequence_once() -> None:
    tokens = stored(*[5] * 12)
    expected = sorted(pack(tokens, 11).tolist())
    batches = Windows(tokens, seed=1, sequence_tokens=10)
    for _ in range(3):
        assert sorted(batches.next(6).tolist()) == expected
    assert sorted(batches.draw_secretly(batches.num_separate).tolist()) == expected
    assert all(row in expected for row in batches.sample(20, seed=0).tolist())
    heldout = torch.cat(list(heldout_batches(tokens, sequence_tokens=10, num_sequences=4)))
    assert sorted(heldout.tolist()) == expected
    assert num_targets(heldout) == 12 * 3


def test_tokens_without_an_answer_are_refused() -> None:
    with pytest.raises(DataError, match="no answer"):
        Windows(stored(2, 2, 2, 2), seed=0, sequence_tokens=4)
