"""Training and held-out batches."""

import itertools

import numpy as np
import pytest
import torch

from model.data.batches import Windows, heldout_batches
from protocol.errors import DataError

TOKENS = np.arange(1000, dtype="<u2")


def test_an_epoch_contains_each_window_once() -> None:
    batches = Windows(TOKENS, seed=1, sequence_tokens=10)
    windows = batches.next(batches.num_sequences)
    assert windows.dtype == torch.int64
    assert windows.shape == (98, 11)
    assert bool((windows.diff(dim=1) == 1).all())
    starts = sorted(windows[:, 0].tolist())
    assert np.diff(starts).tolist() == [10] * 97
    assert starts != windows[:, 0].tolist()


def test_epochs_differ_in_order_and_start_of_the_windows() -> None:
    batches = Windows(TOKENS, seed=1, sequence_tokens=10)
    epochs = [batches.next(batches.num_sequences)[:, 0].tolist() for _ in range(6)]
    assert len({tuple(epoch) for epoch in epochs}) == 6
    assert len({min(epoch) for epoch in epochs}) > 2


def test_a_sample_depends_only_on_its_seed_and_does_not_change_the_order() -> None:
    one, other = (Windows(TOKENS, seed=1, sequence_tokens=10) for _ in range(2))
    sample = one.sample(50, seed=7)
    assert torch.equal(one.next(8), other.next(8))
    assert torch.equal(other.sample(50, seed=7), sample)
    assert not torch.equal(other.sample(50, seed=8), sample)
    assert bool((sample.diff(dim=1) == 1).all())


def test_a_secret_draw_has_each_chunk_of_the_text_in_only_one_sequence(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = itertools.count()
    monkeypatch.setattr("secrets.randbits", lambda bits: next(seeds))
    batches = Windows(TOKENS, seed=1, sequence_tokens=10)
    assert torch.equal(batches.draw_secretly(90), torch.arange(990).view(90, 11))
    counts = [len(batches.draw_secretly(9)) for _ in range(100)]
    assert np.mean(counts) == pytest.approx(9, abs=1)
    assert np.var(counts) == pytest.approx(0.9 * 9, rel=0.5), "a fixed number would not fit the theory"


def test_the_cursor_restores_the_position_in_the_data() -> None:
    batches = Windows(TOKENS, seed=5, sequence_tokens=10)
    batches.next(130)
    cursor = batches.cursor
    expected = batches.next(20)
    resumed = Windows(TOKENS, seed=5, sequence_tokens=10)
    resumed.cursor = cursor
    assert torch.equal(resumed.next(20), expected)
    assert not torch.equal(Windows(TOKENS, seed=6, sequence_tokens=10).next(20), expected)


@pytest.mark.parametrize("size", [11, 12, 20, 21, 22, 31])
def test_a_shard_with_few_windows_repeats_them(size: int) -> None:
    batches = Windows(TOKENS[:size], seed=0, sequence_tokens=10)
    windows = batches.next(40)
    assert windows.shape == (40, 11)
    assert int(windows.max()) < size


def test_data_shorter_than_one_window_is_refused() -> None:
    with pytest.raises(DataError, match="too short"):
        Windows(TOKENS[:10], seed=0, sequence_tokens=10)
    with pytest.raises(DataError, match="too short"):
        list(heldout_batches(TOKENS[:10], sequence_tokens=10, num_sequences=2))


def test_heldout_batches_predict_each_token_once() -> None:
    parts = list(heldout_batches(TOKENS, sequence_tokens=10, num_sequences=40))
    assert [part.shape[0] for part in parts] == [40, 40, 19]
    assert torch.cat(parts)[:, 1:].flatten().tolist() == list(range(1, 991))
