"""The part of a volunteer's data that is held out."""

import numpy as np
import pytest

from model.data.batches import heldout_batches
from model.data.encoding import Encoded, Question
from model.data.local_data import MAX_MEASURED_TOKENS, split_local_data
from model.data.shards import Tokens, boundary


def chats(num: int, *, num_questions: int = 10_000) -> list[Encoded]:
    """The answer of each is its number."""
    end = boundary(np.dtype("<i2"))
    return [
        Encoded(np.array([end, ~1, n, end], "<i2"), b"", 1, 1, question=Question(b"%d" % (n % num_questions)))
        for n in range(num)
    ]


def ids(tokens: Tokens) -> set[int]:
    return set(tokens[tokens >= 0].tolist())


def test_a_held_out_question_is_not_trained_with_another_answer() -> None:
    training, measured, is_held_out, _ = split_local_data(chats(400, num_questions=200), sequence_tokens=16)
    assert is_held_out
    assert ids(training) | ids(measured) == set(range(400))
    assert {n % 200 for n in ids(training)}.isdisjoint(n % 200 for n in ids(measured))


def test_more_data_in_another_order_holds_out_nothing_that_was_trained() -> None:
    first = split_local_data(chats(200), sequence_tokens=16)
    later = split_local_data(chats(300)[::-1], sequence_tokens=16)
    assert ids(first.training).isdisjoint(ids(later.measured))


@pytest.mark.parametrize("documents", [chats(20), chats(100, num_questions=1)])
def test_tiny_data_is_trained_completely(documents: list[Encoded]) -> None:
    training, measured, is_held_out, _ = split_local_data(documents, sequence_tokens=16)
    assert not is_held_out
    assert ids(training) == ids(measured) == set(range(len(documents)))


def test_small_data_has_two_held_out_examples_whatever_their_hashes() -> None:
    documents = chats(1000)
    for start in range(0, 1000, 40):
        split = split_local_data(documents[start : start + 40], sequence_tokens=16)
        assert split.is_held_out
        assert len(ids(split.measured)) >= 2


@pytest.mark.parametrize("size", [6000, 200_000])
def test_passages_of_a_single_text_are_held_out(size: int) -> None:
    text = Encoded(np.arange(size, dtype="<i4"), b"", size)
    training, measured, *_ = split_local_data([text], sequence_tokens=1024)
    assert ids(training) ^ ids(measured) == set(range(size))
    assert len(ids(measured)) <= MAX_MEASURED_TOKENS
    assert [*heldout_batches(measured, sequence_tokens=1024, num_sequences=1)]


def long_chat(question: bytes) -> Encoded:
    """A conversation in 5,000 windows."""
    return Encoded(np.concatenate([chat.tokens for chat in chats(5000)]), b"", 1, 1, question=Question(question))


def test_a_conversation_that_is_most_of_the_data_is_trained_whatever_its_hash() -> None:
    for number in range(30):
        split = split_local_data([*chats(30), long_chat(b"%d" % number)], sequence_tokens=16)
        assert split.is_held_out
        assert len(split.training) > 20_000


def test_only_the_first_windows_of_a_long_conversation_are_measured() -> None:
    split = split_local_data([long_chat(b"")], sequence_tokens=16)
    assert ids(split.measured) == set(range(MAX_MEASURED_TOKENS // 4))
