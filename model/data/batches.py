"""Batches of token sequences, from a shard or from the held-out set.

Training batches are made of windows of the shard. Each window is used once, in a random order. Then the shard is cut into
windows at other places, and their order changes. The only state is the number of windows used so far, so training resumes
exactly from a checkpoint.
"""

import hashlib
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from model.data.shards import Tokens
from model.secret_random import draw_each
from protocol.errors import DataError


class RoundBatches:
    """Batches of random windows of a shard.

    Args:
        seed: determines the order of the windows.
        sequence_tokens: T; a window has T + 1 tokens.

    Raises:
        DataError: the shard is shorter than one window.
    """

    def __init__(self, tokens: Tokens, *, seed: int, sequence_tokens: int) -> None:
        if tokens.size <= sequence_tokens:
            raise DataError(f"a shard of {tokens.size} tokens is too short for sequences of {sequence_tokens}")
        self._tokens = tokens
        self._seed = seed
        self._sequence_tokens = sequence_tokens
        # One window fewer than would fit. The space left allows each epoch to begin at another offset.
        self.num_sequences = max(1, (tokens.size - 1) // sequence_tokens - 1)
        self.cursor = 0
        self._epoch = -1
        self._starts = np.empty(0, dtype=np.int64)

    @property
    def used_share(self) -> float:
        """How much of the shard has been used; more than 1 if some of it was used again."""
        return self.cursor / self.num_sequences

    def next(self, num_sequences: int) -> Tensor:
        """The next windows, int64 [num_sequences, T + 1]."""
        starts = np.fromiter((self._start(self.cursor + i) for i in range(num_sequences)), np.int64, num_sequences)
        self.cursor += num_sequences
        return _windows(self._tokens, starts, self._sequence_tokens)

    def sample(self, num_sequences: int, *, seed: int) -> Tensor:
        """Random windows, int64 [num_sequences, T + 1]; `next` is not affected."""
        starts = np.random.default_rng(seed).integers(0, self._tokens.size - self._sequence_tokens, num_sequences)
        return _windows(self._tokens, starts, self._sequence_tokens)

    @property
    def num_separate(self) -> int:
        """Number of sequences if the text is cut into pieces that do not overlap."""
        return self._tokens.size // (self._sequence_tokens + 1)

    def draw_secretly(self, expected: int) -> Tensor:
        """Draw each of the `num_separate` sequences with the same probability, and `expected` of them on average.

        The protection by noise (node/training/privacy.py) needs pieces that do not overlap, and a choice that others cannot
        predict. `next` is not affected.

        Returns:
            int64 [any number, T + 1].
        """
        drawn = draw_each(self.num_separate, probability=expected / self.num_separate).numpy()
        return _windows(self._tokens, drawn * (self._sequence_tokens + 1), self._sequence_tokens)

    def _start(self, sequence: int) -> int:
        epoch, position = divmod(sequence, self.num_sequences)
        if epoch != self._epoch:
            self._epoch = epoch
            self._starts = self._order(epoch)
        return int(self._starts[position])

    def _order(self, epoch: int) -> npt.NDArray[np.int64]:
        key = hashlib.sha256(f"llm-node:order\0{self._seed}\0{epoch}".encode()).digest()[:16]
        words = np.random.Philox(key=int.from_bytes(key, "little")).random_raw(self.num_sequences + 1)
        room = self._tokens.size - (self.num_sequences * self._sequence_tokens + 1)
        offset = int(words[-1]) % (min(room, self._sequence_tokens) + 1)
        return np.argsort(words[:-1], kind="stable") * self._sequence_tokens + offset


def heldout_batches(tokens: Tokens, *, sequence_tokens: int, num_sequences: int) -> Iterator[Tensor]:
    """All whole windows of the held-out set in order.

    Each window begins with the last token of the window before it, so that every token is predicted once.

    Args:
        sequence_tokens: T; a window has T + 1 tokens.
        num_sequences: windows per batch; the last batch may have fewer.

    Yields:
        int64 [≤ num_sequences, T + 1].

    Raises:
        DataError: the held-out set is shorter than one window.
    """
    if tokens.size <= sequence_tokens:
        raise DataError(f"a held-out set of {tokens.size} tokens is too short for sequences of {sequence_tokens}")
    starts = np.arange((tokens.size - 1) // sequence_tokens, dtype=np.int64) * sequence_tokens
    for first in range(0, starts.size, num_sequences):
        yield _windows(tokens, starts[first : first + num_sequences], sequence_tokens)


def _windows(tokens: Tokens, starts: npt.NDArray[np.int64], sequence_tokens: int) -> Tensor:
    where = starts[:, None] + np.arange(sequence_tokens + 1, dtype=np.int64)
    return torch.from_numpy(tokens[where].astype(np.int64))
