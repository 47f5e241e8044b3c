"""The held-out size and the sequence length follow the data."""

from pathlib import Path
from typing import Any

import pytest

from bootstrap.creation.data_defaults import choose_heldout_size, choose_sequence_tokens, padding_fraction
from bootstrap.creation.run_length import RunLength
from protocol.errors import UserError
from tests.bootstrap.creation.prepared import SHAPE, pairs, prepare, write_records
from tests.model.data.chats import conversation


@pytest.mark.parametrize("num_tokens", [10**power * factor for power in range(3, 10) for factor in (1, 2, 5)])
def test_both_held_out_sets_take_under_a_tenth(num_tokens: int) -> None:
    chosen = choose_heldout_size(num_tokens)
    assert 0 < sum(chosen) < num_tokens / 10
    assert chosen == (8192, 8192) if num_tokens > 200_000 else chosen.private_tokens == 0


@pytest.mark.slow
@pytest.mark.parametrize(("num", "least"), [(21, 19), (50, 46), (91, 82), (300, 271)])
def test_most_of_a_few_conversations_are_trained_and_the_report_says_so(tmp_path: Path, num: int, least: int) -> None:
    made = prepare(tmp_path, write_records(tmp_path / "chats.jsonl", pairs(num)))
    trained = made.trained.count("Answer")
    assert least <= trained == made.data.num_trained_examples < num
    assert made.heldout.count("Answer") == made.data.num_heldout_examples == num - trained
    assert f"Examples: {trained} trained, {num - trained} held out" in made.report
    assert not made.private


def test_one_conversation_cannot_be_both_trained_and_held_out(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="add more conversations, or --memorize"):
        prepare(tmp_path, write_records(tmp_path / "chats.jsonl", pairs(1)), heldout_tokens=20)


@pytest.mark.slow
def test_large_text_has_both_held_out_sets_and_long_sequences_unless_the_run_is_short(tmp_path: Path) -> None:
    (book := tmp_path / "book.txt").write_text("".join(f"this is line {number}\n" for number in range(160_000)))
    made = prepare(tmp_path, book)
    assert (made.manifest.data.heldout_tokens, made.manifest.inner.sequence_tokens) == (8192, 1024)
    assert f"Tokens: {made.manifest.data.train_tokens:,} trained, 16,384 held out" in made.report
    assert made.private
    assert prepare(tmp_path, book, length=RunLength(tokens=50_000)).manifest.inner.sequence_tokens == 256


@pytest.mark.parametrize(("num_tokens", "expected"), [(3000, 128), (100_000, 256), (250_000, 512), (10**9, 1024)])
def test_sequences_of_plain_text_grow_with_the_data(num_tokens: int, expected: int) -> None:
    assert choose_sequence_tokens(num_tokens, context_tokens=8192) == expected
    assert choose_sequence_tokens(4 * num_tokens, context_tokens=8192, is_from_scratch=True) == max(expected, 256)
    assert choose_sequence_tokens(num_tokens, context_tokens=100) == 100


@pytest.mark.parametrize("length", [20, 45, 66, 80, 100, 130, 300, 600, 3000])
@pytest.mark.parametrize("num_tokens", [10**4, 10**9])
def test_conversations_of_nearly_equal_length_fit_with_little_padding(length: int, num_tokens: int) -> None:
    lengths = [length - number % 3 for number in range(200)]
    chosen = choose_sequence_tokens(num_tokens, context_tokens=8192, conversation_tokens=[lengths])
    assert chosen % 16 == 0
    assert chosen + 1 >= length
    assert padding_fraction(lengths, chosen) < 0.13


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("num", [60, 120])
def test_a_long_conversation_is_kept_even_if_it_is_one_in_a_hundred(tmp_path: Path, num: int) -> None:
    records = [*pairs(num), {"prompt": "Count", "completion": " ".join(map(str, range(400)))}]
    made = prepare(tmp_path, write_records(tmp_path / "chats.jsonl", records))
    assert "398 399" in made.trained
    assert made.manifest.inner.sequence_tokens > 1024
    assert "skipped 0" in made.report


def many_turns(name: str) -> dict[str, Any]:
    return {"messages": conversation(*(text for n in range(150) for text in (f"{name}{n}?", f"Reply {n}."))).messages}


@pytest.mark.slow
def test_one_conversation_of_many_turns_is_kept_without_raising_the_sequence_length(tmp_path: Path) -> None:
    made = prepare(tmp_path, write_records(tmp_path / "chats.jsonl", [*pairs(120), many_turns("a")]))
    assert made.manifest.inner.sequence_tokens <= 512
    assert "Reply 149." in made.trained
    assert "in windows with the system prompt and the recent turns: 1" in made.report


@pytest.mark.slow
def test_long_conversations_enlarge_neither_shards_nor_the_held_out_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", 2000)
    monkeypatch.setattr("bootstrap.creation.heldout_set.HELDOUT_TOKENS", 1000)
    path = write_records(tmp_path / "chats.jsonl", [*map(many_turns, "xy")])
    data = prepare(tmp_path, path, overrides=SHAPE | {"inner.sequence_tokens": 256}).manifest.data
    assert 1000 <= data.heldout_tokens < 1260
    assert data.num_shards >= data.train_tokens / 2000 > 3


@pytest.mark.slow
def test_the_organiser_can_set_both_sizes(tmp_path: Path) -> None:
    path = write_records(tmp_path / "chats.jsonl", pairs(300))
    made = prepare(tmp_path, path, heldout_tokens=3000, overrides=SHAPE | {"inner.sequence_tokens": 100})
    assert made.manifest.inner.sequence_tokens == 100
    assert 3000 <= made.manifest.data.heldout_tokens < 3100


def test_each_source_has_at_least_one_held_out_sequence_if_it_is_large_enough(tmp_path: Path) -> None:
    sources = []
    for name, num, weight in (("a", 3000, 0.98), ("b", 3000, 0.01), ("c", 12, 0.01)):
        (tmp_path / name).write_text("".join(f"{name} at {number}" for number in range(num)))
        sources.append(f"{tmp_path / name}:{weight}")
    settings = SHAPE | {"inner.sequence_tokens": 64, "model.vocab_size": 258}
    made = prepare(tmp_path, *sources, heldout_tokens=1000, overrides=settings)
    assert [source.heldout_tokens for source in made.manifest.data.sources] == [980, 65, 0]
